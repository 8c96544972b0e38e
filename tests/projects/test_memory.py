"""A run frees its local variables when it ends, without help from the garbage collector."""

import pytest

from tests.integration.workers import eventually

SENTRY = """
    import sentry_sdk
    from sentry_sdk.integrations.modules import ModulesIntegration

    class Discard(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            pass

    sentry_sdk.init(transport=Discard(), auto_enabling_integrations=False, disabled_integrations=[ModulesIntegration()])
"""
JOBS = """
    import asyncio, gc, weakref
    from asgiref.sync import sync_to_async
    from django.dispatch import receiver
    from django_belay import Chunk, step
    from django_belay.signals import job_finished

    gc.disable()
    CASES, MADE = [], set()
    TIMED = {"timeout": 2, "max_attempts": 5, "backoff": [0]}  # An attempt may time out before it starts.

    class Image:
        def __init__(self, name):
            note(f"made {name}")
            weakref.finalize(self, note, f"freed {name}").atexit = False
            MADE.add(name)

    def case(function=None, **options):
        def register(function):
            CASES.append(job(function, **{"max_attempts": 1, **options}))
        return register(function) if function else register

    def fail(image):
        raise ValueError("not an image")

    async def afail(image):
        await asyncio.sleep(0)
        fail(image)

    @step
    def convert(name: str) -> None:
        fail(Image(name))

    @step
    async def aconvert(name: str) -> None:
        await afail(Image(name))

    @step(max_attempts=2, backoff=[3600])
    def retried_convert(name: str) -> None:
        fail(Image(name))

    @case
    def fails(ctx): fail(Image(ctx.kind))

    @case(max_attempts=2, backoff=[3600])
    def retries(ctx): fail(Image(ctx.kind))

    @case
    def parks(ctx):
        image = Image(ctx.kind)
        ctx.step("inner", lambda: image and ctx.wait_signal("never"))

    @case
    def cancels(ctx):
        image = Image(ctx.kind)
        ctx.cancel("no")

    @case(**TIMED)
    def times_out(ctx):
        if ctx.kind not in MADE:
            image = Image(ctx.kind)
            wait_for("never")

    @case
    def groups(ctx):
        errors = []
        try:
            fail(Image(ctx.kind))
        except ValueError as error:
            errors.append(error)
        try:
            raise ExceptionGroup("all", errors)
        except Exception as error:
            last = error
        raise RuntimeError from last

    @case
    def step_fails(ctx):
        image = Image(ctx.kind)
        convert(ctx.kind)

    @case
    def step_retries(ctx): retried_convert(ctx.kind)

    @case
    def catches(ctx):
        image = Image(ctx.kind)
        try:
            convert(ctx.kind)
        except ValueError:
            pass

    @case
    def catches_and_parks(ctx):
        try:
            convert(ctx.kind)
        except ValueError:
            pass
        ctx.sleep("nap", 3600)

    @step(max_attempts=3, backoff=[0], wait_in_place=5)
    async def aretried_convert(name: str) -> None:
        await sync_to_async(fail)(Image(name))

    async def skip_and_stay(ctx, call):
        for _ in range(2):
            try:
                await call(ctx.kind)
            except ValueError:
                pass
        await ctx.step("next", str)
        while not Path("checked").exists():
            await asyncio.sleep(0.05)

    @case
    async def async_retries_and_stays(ctx): await skip_and_stay(ctx, aretried_convert)

    @case
    async def async_task_fails_and_stays(ctx):
        await skip_and_stay(ctx, lambda name: asyncio.gather(aconvert(name), return_exceptions=True))

    @case
    async def async_catches_from_thread(ctx):
        image = Image(ctx.kind)
        try:
            await ctx.step("convert", fail, Image(ctx.kind))
        except ValueError:
            pass

    @case
    def returns_nonsense(ctx): return Image(ctx.kind)

    @case
    async def async_fails(ctx): await afail(Image(ctx.kind))

    @case
    async def async_parks(ctx):
        image = Image(ctx.kind)
        await ctx.wait_signal("never")

    @case(**TIMED)
    async def async_times_out(ctx):
        if ctx.kind not in MADE:
            image = Image(ctx.kind)
            await asyncio.sleep(3600)

    @case
    async def async_thread_fails(ctx): await sync_to_async(fail)(Image(ctx.kind))

    @case
    async def async_pool_fails(ctx): await asyncio.to_thread(fail, Image(ctx.kind))

    @case
    async def async_step_fails(ctx): await ctx.step("convert", fail, Image(ctx.kind))

    @case
    async def async_catches(ctx):
        image = Image(ctx.kind)
        try:
            await aconvert(ctx.kind)
        except ValueError:
            pass

    @case
    async def async_task_fails(ctx):
        task = asyncio.create_task(afail(Image(ctx.kind)))
        await task

    @case
    async def async_catches_and_parks(ctx):
        image = Image(ctx.kind)
        try:
            await sync_to_async(fail)(None)
        except ValueError:
            pass
        await ctx.wait_signal("never")

    @case
    def closure_fails(ctx):
        image, errors = Image(ctx.kind), []
        def attempt():
            try:
                fail(image)
            except ValueError as error:
                errors.append(error)
        attempt()
        raise errors[0]

    async def hold(name):
        image = Image(name)
        await asyncio.sleep(3600)

    @case
    async def async_group_fails(ctx):
        async with asyncio.TaskGroup() as group:
            group.create_task(hold(ctx.kind))
            group.create_task(afail(Image(ctx.kind)))

    @case
    async def async_gather_fails(ctx):
        await asyncio.gather(aconvert(ctx.kind), aconvert(ctx.kind), afail(Image(ctx.kind)))

    async def wait(ctx):
        image = Image(ctx.kind)
        await ctx.wait_signal("never")

    @case
    async def async_gather_parks(ctx):
        await asyncio.gather(wait(ctx), wait(ctx), aconvert(ctx.kind), return_exceptions=True)

    @case
    async def async_waits_park(ctx): await asyncio.gather(wait(ctx), wait(ctx))

    @case(isolation="process")
    def isolated_fails(ctx):
        ctx._job_run.run.keeps_process = True  # As the Celery bridge does.
        convert(ctx.kind)
"""
MIDDLEWARE = """
    def surround(context, call_next):
        return call_next(context)

    @receiver(job_finished)
    def report(job, **kwargs):
        note(f"finished {job.kind}")
"""


@pytest.mark.parametrize(
    ("settings", "middleware"), [("", []), (SENTRY, ["shop.jobs.surround"])], ids=["plain", "observed"]
)
def test_local_variables_are_freed(project, settings, middleware):
    options = {"QUEUES": {"default": 40}, "CONCURRENCY": 40, "MIDDLEWARE": middleware}
    project.create(JOBS + MIDDLEWARE * bool(middleware), settings, **options)
    kinds = project.python("for kind in CASES: kind.enqueue(); print(kind.kind)").split()
    project.start_worker()

    def held():
        notes = project.notes()
        return [kind for kind in kinds if not 0 < notes.count(f"made {kind}") == notes.count(f"freed {kind}")]

    eventually(lambda: not held(), timeout_s=90, what=lambda: f"{held()}\n{project.log()[-1500:]}")
    project.write("checked", "")


CHUNKS = """
    import logging

    kept = []

    class Keeper(logging.StreamHandler):
        def emit(self, record):
            kept.append(record)
            super().emit(record)

    def chunk(function):
        case(function, queue=function.__name__, chunk=Chunk(size=3, gather=5))

    @chunk
    def raises(ctx, items: list[dict]): fail(Image(ctx.kind))

    @chunk
    def snoozes(ctx, items: list[dict]):
        image = Image(ctx.kind)
        ctx.snooze(3600)

    @chunk
    def marks(ctx, items: list[dict]):
        try:
            fail(Image(ctx.kind))
        except ValueError as error:
            ctx.fail_item(0, error)
            ctx.fail_item(1, error)

    @chunk
    def returns(ctx, items: list[dict]):
        try:
            fail(Image(ctx.kind))
        except ValueError as error:
            return [error, error, None]

    @chunk
    def returns_nonsense(ctx, items: list[dict]): return Image(ctx.kind)

    @dataclass
    class Item:
        def __post_init__(self):
            if "shop.rejects" not in MADE:
                fail(Image("shop.rejects"))

    @chunk
    def rejects(items: list[Item]): ...

    @job
    def forget(): kept.clear()
"""


@pytest.mark.parametrize("is_kept", [False, True])
def test_failed_chunks_are_freed(project, is_kept):
    """Several jobs can have the same exception. If a log handler keeps it, it is freed with the handler's record."""
    names = ("raises", "snoozes", "marks", "returns", "returns_nonsense", "rejects")
    source = "    from dataclasses import dataclass\n" + JOBS.partition("    @step\n")[0] + CHUNKS
    if is_kept:
        source += "    logging.getLogger('django_belay').addHandler(Keeper())\n"
    project.create(source, QUEUES={"default": 1, **dict.fromkeys(names, 1)})
    project.python("for kind in CASES * 3: kind.enqueue()")
    project.start_worker()
    eventually(lambda: project.log().count("failed on attempt") == 11, what=project.log)
    project.python("forget.enqueue()")

    def held():
        return [name for name in names if f"freed shop.{name}" not in project.notes()]

    eventually(lambda: not held(), timeout_s=10, what=held)


def test_retried_step_is_freed_although_a_thread_is_slow_to_return(project):
    slow_threads = """
    import time
    from asgiref import current_thread_executor

    class SlowFuture(current_thread_executor.Future):
        def set_result(self, result):
            super().set_result(result)
            time.sleep(0.3)

    current_thread_executor.Future = SlowFuture
    """
    # Under synchronous middleware, asgiref makes the job's calls in the thread that waits for it.
    project.create(JOBS + MIDDLEWARE + slow_threads, MIDDLEWARE=["shop.jobs.surround"])
    project.python("next(kind for kind in CASES if kind.kind == 'shop.async_retries_and_stays').enqueue()")
    project.start_worker()
    freed = "freed shop.async_retries_and_stays"
    eventually(lambda: project.notes().count(freed) == 6, timeout_s=20, what=project.notes)
    project.write("checked", "")


def test_tracebacks_stay_intact_for_code_that_needs_them(project):
    project.create("""
        import asyncio, logging, threading, traceback
        from django.dispatch import receiver
        from django_belay.signals import job_finished

        kept, waiting, turn = {}, [], threading.Lock()

        def describe(name, error):
            widths = {frame.f_locals.get("width") for frame, _ in traceback.walk_tb(error.__traceback__)}
            note(f"{name} {640 in widths}")

        def convert():
            width = 640
            raise ValueError

        @job(max_attempts=1)
        def received(): convert()

        @job(max_attempts=1)
        def logged(): convert()

        async def read(future):
            try:
                convert()
            except ValueError as error:  # The traceback includes this frame, which must keep running.
                future.set_exception(error)
            while not Path("finished").exists():
                await asyncio.sleep(0.01)
            note("reader survived")

        @job(max_attempts=1)
        async def reads():
            kept["reader"] = asyncio.create_task(read(future := asyncio.Future()))
            await future

        @job(max_attempts=1)
        async def shared():
            width = 640
            waiting.append(future := asyncio.Future())
            if len(waiting) == 3:
                error = ValueError()
                for other in waiting:
                    other.set_exception(error)
            await future

        @receiver(job_finished)
        def report(job, **kwargs):
            if job.kind == "shop.received":
                kept["received"] = sys.exception()
            if job.kind == "shop.shared":
                with turn:
                    time.sleep(0.05)  # Lets the previous job finish.
                    describe("shared", sys.exception())
            elif job.kind != "shop.last":
                note("done")

        class Buffer(logging.Handler):
            def emit(self, record):
                if getattr(record, "belay_kind", "") == "shop.logged" and record.exc_info:
                    kept["logged"] = record

        logging.getLogger("django_belay").addHandler(Buffer())

        @job
        def last():
            describe("received", kept["received"])
            describe("logged", kept["logged"].exc_info[1])
    """)
    project.python("received.enqueue(); logged.enqueue(); reads.enqueue(); shared.enqueue_many([{}] * 3)")
    project.start_worker()
    project.until(lambda: len(project.notes()) == 6)
    project.python("last.enqueue(); Path('finished').touch()")
    project.until(lambda: len(project.notes()) == 9)
    assert set(project.notes()) == {"done", "shared True", "received True", "logged True", "reader survived"}


def test_sentry_gets_the_variables_of_failed_steps(project):
    jobs = """
        import asyncio, sentry_sdk
        from asgiref.sync import sync_to_async
        from django_belay import step

        def report(event, hint):
            frames = event["exception"]["values"][-1]["stacktrace"]["frames"]
            note(*[frame["vars"]["picture"] for frame in frames if frame["function"] == "load"])

        sentry_sdk.get_client().options["before_send"] = report

        def load(name):
            picture = name
            raise ValueError

        retried = step(max_attempts=2, backoff=[0], wait_in_place=5)
        convert = retried(load)

        @retried
        async def aconvert(name): await sync_to_async(load)(name)

        @job(max_attempts=1)
        def fails(): convert("failed")

        @job(max_attempts=1)
        async def async_fails(): await asyncio.gather(aconvert("async-failed"))

        @job(max_attempts=1)
        async def reports_later(ctx):
            errors = await asyncio.gather(aconvert("kept"), aconvert("raised"), return_exceptions=True)
            await ctx.step("next", str)
            sentry_sdk.capture_exception(errors[0])
            raise errors[1]
    """
    project.create(jobs, SENTRY)
    project.python("fails.enqueue(); async_fails.enqueue(); reports_later.enqueue()")
    project.start_worker()
    project.until(lambda: len(project.notes()) == 4)
    assert set(project.notes()) == {"'failed'", "'async-failed'", "'kept'", "'raised'"}
