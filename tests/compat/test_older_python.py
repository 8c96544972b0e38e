"""Jobs that 1.5 has started on Python 3.11 finish or freeze, and repeat nothing.

That release runs on the current Python, with the two differences that affect the names of tasks.
"""

import pytest

from tests.compat.previous import run
from tests.prerequisites import ROOT

JOBS = """
    import asyncio

    from django_belay import step
    from django_belay.engine.durable.step_calls import step_call
    from django_belay.models import Job
    from django_belay.testing import drain

    step_call.TASK_DELAY_S = 2
    wait_for = asyncio.wait_for

    async def wait_for_task(awaitable, timeout):
        return await asyncio.wait_for(asyncio.ensure_future(awaitable), timeout)

    @step
    async def do(what: str) -> None:
        note(what)

    async def flow(what):
        await do(what)

    @step(rate="crm")
    async def guard(coroutine) -> None:
        await coroutine

    @job
    def child(what):
        note(what)

    @job
    async def limited(ctx):
        await asyncio.gather(guard(flow("guarded")), flow("beside"))
        await ctx.wait_signal("go", scope="all")

    @job(backoff=[0])
    async def steps(ctx):
        await wait_for(flow("step"), 60)
        await ctx.wait_signal("go", scope="all")

    @job
    async def enqueues(ctx):
        await wait_for(child.aenqueue("child"), 60)
        await ctx.wait_signal("go", scope="all")

    @job
    async def times(ctx):
        async def read():
            return await ctx.now()

        await wait_for(read(), 60)
        await ctx.wait_signal("go", scope="all")

    @job
    async def compensates(ctx):
        async def declare():
            await ctx.on_abort(do, "undone")

        await do("work")
        await wait_for(declare(), 60)
        await ctx.wait_signal("go", scope="all")

    def keep_tasks():
        global wait_for
        wait_for = wait_for_task

    def start():
        keep_tasks()
        step_call._LIMITS_HIDE_ARGUMENTS = True
        for one in (limited, steps, enqueues, times, compensates):
            one.enqueue()
        drain()

    def repair():
        keep_tasks()
        for one in Job.objects.filter(state="paused"):
            client.unfreeze(one.pk)
        drain()
"""


@pytest.mark.release
def test_jobs_repeat_nothing(project, get_source):
    project.create(JOBS, RATES={"crm": "1000/s"})
    run(project, get_source("1.5"), "start()")
    started = project.notes()
    assert sorted(started) == ["beside", "child", "guarded", "step", "work"]

    run(project, ROOT, "client.signal('all', 'go')")
    project.work()
    unfinished = {job["kind"]: job["state"] for job in project.jobs() if job["state"] != "succeeded"}
    assert unfinished == {f"shop.{kind}": "paused" for kind in ("steps", "enqueues", "times", "compensates")}
    assert project.notes() == started

    run(project, ROOT, "repair()")
    assert {job["state"] for job in project.jobs()} == {"succeeded"}
    assert project.notes() == started
