"""Jobs that 1.5 has started finish, although they make calls that are now recorded, timed or refused."""

import pytest

from tests.compat.previous import run
from tests.prerequisites import ROOT

JOBS = """
    import threading
    from contextlib import suppress

    from celery import Celery
    from celery.signals import before_task_publish
    from django_belay import step
    from django_belay.exceptions import SignalTimeout
    from django_belay.testing import drain, simulated_time

    app = Celery(broker="memory://", fixups=[])
    before_task_publish.connect(lambda sender, **_: note(sender), weak=False)

    @step
    def do(what: str) -> None:
        note(what)

    @step
    def refund(order: int) -> None:
        note(f"refund {order}")

    @step(undo=refund)
    def charge(order: int) -> None: ...

    @job
    def child():
        note("child")

    def pause(ctx):
        ctx.wait_signal("go", scope="all")
        ctx.sleep("first", 60)
        ctx.sleep("second", 60)

    @job
    def in_thread(ctx):
        thread = threading.Thread(target=do, args=["thread"])
        thread.start(), thread.join()
        do("after thread")
        pause(ctx)

    @job
    def approved_once(ctx):
        ctx.wait_signal("approved", scope="all"), ctx.wait_signal("approved", scope="all")
        pause(ctx)
        for _ in range(3):
            ctx.wait_signal("approved", scope="all")

    @job
    def races(ctx):
        return ctx.first(work=lambda: pause(ctx), late=lambda: ctx.sleep("deadline", "1h"))[0]

    @job
    def spawns(ctx):
        with transaction.atomic():
            ctx.spawn("child", child)
        pause(ctx)

    @job
    def sends(ctx):
        app.send_task("task")
        pause(ctx)

    @job
    def sends_before_a_step(ctx):
        app.send_task("task before a step")
        do("step")
        pause(ctx)
        app.send_task("later task")
        ctx.sleep("third", 60)

    @job(unique="refunded")
    def refunded(ctx):
        charge(1), charge(2), refund(1)
        ctx.wait_signal("never")

    @job(backoff=[0])
    def mails(ctx):
        with suppress(ZeroDivisionError):
            step(name="mail", atomic=True)(lambda: transaction.on_commit(lambda: 1 / 0))()
        pause(ctx)

    def start():
        client.signal("all", "approved")
        for one in (in_thread, approved_once, races, spawns, sends, sends_before_a_step, refunded, mails):
            one.enqueue()
        drain()

    def finish():
        client.signal("all", "go")
        client.find("refunded").cancel()
        with simulated_time():
            drain(with_scheduled=True)
"""


@pytest.mark.release
@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_started_jobs_finish(project, get_source):
    project.create(JOBS)
    run(project, get_source("1.5"), "start()")
    started = project.notes()
    assert sorted(started) == [
        "after thread",
        "child",
        "refund 1",
        "step",
        "task",
        "task before a step",
        "thread",
    ]
    run(project, ROOT, "finish()")
    jobs = {job["kind"].removeprefix("shop."): job for job in project.jobs()}
    assert {kind for kind, job in jobs.items() if job["state"] != "succeeded"} == {"refunded"}
    assert jobs["races"]["result"] == "work"
    # What 1.5 didn't record happens once more, instead of in each of three runs.
    later = sorted(project.notes()[len(started) :])
    assert later == ["later task", "refund 2", "task", "task before a step", "thread"]
