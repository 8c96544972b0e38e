"""What a worker process does for the processes of its tasks."""

from tests.celery.bridge_helpers import call, create, skip_backoff, summary
from tests.celery.worker_helpers import start_backlog


def test_only_a_task_with_steps_opens_a_storage_connection(project):
    tasks = """
        from django_belay import step

        @app.task(bind=True)
        def busy(self):
            self.update_state(state="PROGRESS")
            if not self.request.retries:
                raise self.retry(countdown=0)
            raise ValueError(AsyncResult(self.request.id).state)

        @step
        def record():
            pass

        @app.task
        def count():
            for _ in range(2):
                with connection.cursor() as cursor:
                    cursor.execute(
                        "SELECT FROM pg_stat_activity"
                        " WHERE datname = current_database() AND application_name = 'belay-isolated'"
                    )
                    note(bool(cursor.rowcount))
                record()
    """
    create(project, tasks)
    call(project, "busy.apply_async(link_error=app.signature('shop.tasks.count', immutable=True))")
    assert "ValueError: PROGRESS" in project.work("--preload", "--concurrency=1")
    assert project.notes() == ["False", "True"]


def test_task_that_has_lost_its_lease_does_not_start(project):
    tasks = """
        def lose_lease(context, call_next):
            if context.attempt == 1:
                with connection.cursor() as cursor:
                    cursor.execute("UPDATE belay_jobs SET state = 'ready', leased_by = NULL, lease_until = NULL")
            return call_next(context)

        @app.task
        def charge():
            note("charged")
    """
    create(project, tasks, MIDDLEWARE=["shop.tasks.lose_lease"])
    call(project, "charge.delay()")
    project.work("--preload", "--concurrency=1")
    assert (project.notes(), summary(project)) == (["charged"], [("charge", "succeeded", 2)])


def test_stopping_worker_releases_the_tasks_that_it_claimed_ahead(project):
    worker = start_backlog(project, short_s=600)
    project.until(lambda: summary(project)[3][1] == "running")
    worker.terminate()
    project.until(lambda: summary(project)[3] == ("work", "ready", 0))
    project.write("go")
    assert worker.wait(30) == 0
    assert project.notes() == list("012")


def test_tasks_claimed_ahead_do_not_hold_up_other_queues(project):
    setup = """
        from django_belay import job

        @job
        def open_gate():
            Path("go").touch()
    """
    start_backlog(project, short_s=600, setup=setup, concurrency=2)
    project.until(lambda: summary(project)[3][1] == "running")
    call(project, "open_gate.enqueue()")
    project.until((project.path / "go").exists)
    skip_backoff(project)
    assert project.notes() == list("01234")


def test_stopping_worker_releases_a_task_that_waits_for_a_connection(project):
    create(project, "@app.task\ndef work():\n    note('started')\n    wait_for('go')\n", JOB_CONNECTIONS=1)
    call(project, "work.delay(); work.delay()")
    places = project.sql("SELECT ready_at FROM belay_jobs ORDER BY id")
    worker = project.start_worker("--preload", "--concurrency=2", "--queue=celery")
    project.until(project.notes)
    worker.terminate()
    project.until(lambda: ("work", "ready", 0) in summary(project))
    assert project.sql("SELECT ready_at FROM belay_jobs ORDER BY id") == places
    project.write("go")
    assert worker.wait(30) == 0
    assert project.notes() == ["started"]


def test_time_limit_kills_a_revoked_task_that_holds_the_gil(project):
    tasks = """
        import ctypes
        from django_belay.engine.worker import interruptions

        interruptions.POLL_S = 0.001  # Send enough notices to fill the pipe.

        @app.task(bind=True, time_limit=3)
        def stuck(self):
            app.control.revoke(self.request.id)
            ctypes.PyDLL(None).sleep(120)
    """
    create(project, tasks)
    call(project, "stuck.delay()")
    project.start_worker("--preload")
    project.until(lambda: summary(project) == [("stuck", "cancelled", 2)])
