"""What a worker stores and reports when a job does not simply return."""

from tests.projects.project import both_storages


@both_storages
def test_job_finished_reports_the_stored_state(project):
    project.create(
        """
        from asgiref.sync import sync_to_async
        from django.dispatch import receiver
        from django_belay import Chunk, signals

        @receiver(signals.job_finished)
        def finished(sender, job, state, **_):
            note(f"{sender} {state} {get_job(job.id).state}")

        def fail_with_a_pending_cancellation(job_id):
            client.cancel(job_id)
            raise ValueError

        @job
        def plain(ctx):
            fail_with_a_pending_cancellation(ctx.id)

        @job(isolation="process")
        def isolated(ctx):
            fail_with_a_pending_cancellation(ctx.id)

        @job
        async def awaited(ctx):
            await sync_to_async(fail_with_a_pending_cancellation)(ctx.id)

        @job(queue="chunks", chunk=Chunk(size=2))
        def chunked(ctx, items: list[dict]):
            fail_with_a_pending_cancellation(ctx.jobs[0].id)

        @job(expires=0.01)
        def expired(): ...
        """,
        QUEUES={"default": 10, "chunks": 1},
    )
    names = ["awaited", "chunked", "expired", "isolated", "plain"]
    project.python("; ".join(f"{name}.enqueue()" for name in names))
    project.work()
    assert sorted(project.notes()) == [f"shop.{name} cancelled cancelled" for name in names]


def test_a_task_with_an_unknown_argument_keeps_its_attempt(project):
    project.create(
        """
        from django_tasks import task

        @task()
        def send(to):
            return len(to)
        """,
        'TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend", "OPTIONS": {"max_attempts": 1}}}',
    )
    project.python("send.enqueue('a', language='de'); send.enqueue('a', 'de'); send.enqueue(7)")
    project.manage("belay_worker", "--once")
    rows = project.sql("SELECT state, attempt FROM belay_jobs ORDER BY id")
    assert rows == [("ready", 0), ("ready", 0), ("failed", 1)]
