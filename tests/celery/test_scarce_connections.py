"""Tasks and isolated jobs beside a site that uses over 80% of the server's connections."""

from contextlib import ExitStack

import pytest

from tests.celery.bridge_helpers import call, create, summary

TASKS = """
    from django_belay import job

    @app.task
    def export():
        note("export")
        wait_for("go")

    @app.task
    def mail(name):
        note(name)
        return name
"""


@pytest.fixture
def busy_site(project):
    """Yield a function that takes 41 of 50 connections. Closing its result frees them."""
    with ExitStack() as stack:

        def fill(count=41):
            project.sql(f"ALTER DATABASE {project.database['NAME']} CONNECTION LIMIT 50")
            for _ in range(count):
                stack.enter_context(project.connect())
            return stack

        yield fill
        project.write("go")


def is_released(project, kind):
    return project.sql(
        "SELECT 1 FROM belay_jobs WHERE kind LIKE %s AND state = 'ready' AND started_at IS NOT NULL",
        f"%{kind}",
    )


def test_task_without_room_is_left_for_another_worker_and_stops_no_other_queue(project, busy_site):
    create(project, TASKS, QUEUES={"celery": 4, "urgent": 4})
    call(project, "export.delay()")
    site = busy_site()
    project.start_worker("--preload")
    project.until(project.notes)
    call(project, "mail.delay('first')")
    place = project.sql("SELECT ready_at, inserted_at FROM belay_jobs WHERE kind LIKE %s", "%mail")
    project.until(lambda: is_released(project, "mail"))
    assert summary(project)[1] == ("mail", "ready", 0)
    [released] = project.sql(
        "SELECT coalesce(ready_at, inserted_at) FROM belay_jobs WHERE kind LIKE %s", "%mail"
    )
    assert released[0] == (place[0][0] or place[0][1])

    call(project, "mail.delay('second'); mail.apply_async(['urgent'], queue='urgent')")
    project.until(lambda: "urgent" in project.notes())
    assert project.sql("SELECT count(*) FROM belay_jobs WHERE started_at IS NULL") == [(1,)]
    site.close()
    project.until(lambda: {"first", "second"} <= set(project.notes()))
    assert summary(project)[0] == ("export", "running", 1)


def test_job_in_a_thread_passes_a_task_without_room(project, busy_site):
    create(
        project,
        TASKS + "\n    @job(queue='celery')\n    def light():\n        note('light')\n",
        QUEUES={"celery": 4},
    )
    call(project, "export.delay()")
    busy_site()
    project.start_worker("--preload")
    project.until(project.notes)
    call(project, "mail.delay('mail')")
    project.until(lambda: is_released(project, "mail"))
    call(project, "light.enqueue().result(timeout=20)")
    assert project.notes() == ["export", "light"]


@pytest.mark.parametrize(
    ("wait", "settings"),
    [
        ("mail.delay('child').get(timeout=20, disable_sync_subtasks=False)", ""),
        ("poll(mail.delay('child'))", ""),
        ("poll(mail.delay('child'))", "CELERY_RESULT_BACKEND = 'file://' + __import__('os').getcwd()"),
        ("isolated.enqueue().result(timeout=20)", ""),
    ],
    ids=["get", "ready", "other-backend", "job"],
)
def test_task_gets_a_result_from_its_own_queue(project, busy_site, wait, settings):
    parent = f"""
    @job(isolation="process", queue="celery")
    def isolated():
        note("child")

    def poll(result):
        while not result.ready():
            time.sleep(0.05)

    @app.task
    def parent():
        {wait}
        note("parent")
    """
    create(project, TASKS + parent, settings)
    call(project, "parent.delay()")
    busy_site()
    project.start_worker("--preload")
    project.until(lambda: summary(project)[0][1] in ("succeeded", "failed"))
    assert project.notes() == ["child", "parent"]


def test_only_one_process_runs_tasks_on_a_nearly_full_server(project, busy_site):
    tasks = """
    @app.task
    def report():
        note(os.getppid())
        time.sleep(0.3)
    """
    create(project, tasks)
    call(project, "[report.delay() for _ in range(12)]")
    busy_site(count=45)
    project.work("--preload", "--processes=2")
    assert summary(project) == [("report", "succeeded", 1)] * 12
    assert len(set(project.notes())) == 1
