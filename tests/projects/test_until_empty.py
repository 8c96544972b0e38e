"""``belay_worker --until-empty`` runs the jobs that only a sweep or the outbox's relay would make runnable."""

import pytest

from tests.projects.project import both_storages


@both_storages
def test_serial_line_continues_after_a_compensation(project):
    jobs = """
        from django_belay import step

        @step
        def reverse(number: int) -> None:
            note(f"reverse {number}")

        @job(serial="ledger")
        def post(ctx, number: int):
            ctx.on_abort(reverse, number)
            note(f"post {number}")
            if number < 3:
                ctx.fail("The entry is invalid.")

        @job
        def ping(): ...
    """
    crons = {"ping": {"expression": "@every 1s", "kind": "shop.ping"}}
    project.create(jobs, SWEEP_INTERVAL=3600, CRONS=crons)
    project.python("for number in 1, 2, 3: post.enqueue(number)")
    project.work("--processes", "2")
    assert project.notes() == ["post 1", "reverse 1", "post 2", "reverse 2", "post 3"]


@pytest.mark.parametrize("storage", ["journal"])
def test_undelivered_rows_of_the_outbox_are_run(project):
    jobs = """
        from django_belay.db.outbox import relay

        relay.POLL_S = 3600

        @job
        def second():
            note("second")

        @job
        def first():
            code = '''if True:
                from shop.jobs import *
                from django_belay.db.outbox.client import OutboxResult
                OutboxResult.run = lambda self: os._exit(0)  # Die between the commit and the delivery.
                with transaction.atomic():
                    query("CREATE TABLE changed ()")
                    second.enqueue()
            '''
            subprocess.run([sys.executable, "manage.py", "shell", "-c", code], check=True)
    """
    project.create(jobs)
    project.python("first.enqueue()")
    project.work()
    assert project.notes() == ["second"]
