"""Helpers that ``test_worker.py`` shares with other test modules."""

from textwrap import dedent

from tests.celery.bridge_helpers import QUICK_RECLAIM, call, create


def start_backlog(project, short_s, setup="", concurrency=1):
    """Run two short tasks and a blocking one in a single slot, and wait until the next is claimed ahead."""
    tasks = f"""
        from django_belay.engine.worker import successors

        successors.MAX_WAIT_S, successors.MAX_PER_SLOT = {short_s}, 1

        @app.task
        def work(number):
            note(str(number))
            if number == 2:
                wait_for("go")
    """
    create(project, dedent(tasks) + dedent(setup), QUEUES={"celery": 1, "default": 1}, **QUICK_RECLAIM)
    call(project, "for number in range(5): work.delay(number)")
    worker = project.start_worker(f"--concurrency={concurrency}")
    project.until(lambda: "2" in project.notes())
    return worker
