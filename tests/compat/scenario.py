"""The project that a released version leaves unfinished and the current version resumes."""

from datetime import UTC, datetime
from pathlib import Path

from tests.projects.project import Project

DATA = Path(__file__).parent / "releases"
RELEASES = sorted(DATA.glob("*"))
#: The releases that have ``@step`` and the other features that the app ``studio`` uses.
SINCE_STEPS = [release for release in RELEASES if release.name != "0d41ca8"]
#: The releases that have messages and the other features that the app ``market`` uses.
SINCE_MESSAGES = [release for release in SINCE_STEPS if release.name != "65adb20"]
# In the past, so that every lease, sleep and backoff has expired whenever the tests run.
WRITTEN_AT = datetime(2025, 1, 6, 12, 30, tzinfo=UTC)

SETTINGS = """
    from django_belay.databases import with_belay_index

    if "STORAGE" in BELAY:
        DATABASES = with_belay_index(DATABASES, BELAY["STORAGE"]["OPTIONS"]["directory"])
        DATABASE_ROUTERS = ["django_belay.routers.BelayRouter"]
"""
JOBS = """
    from datetime import date, timedelta
    from decimal import Decimal
    from django_belay import Batch, Budget, Cost, Workflow, batches, queues, schedules, workflows

    def version():
        return os.environ["VERSION"]

    @job
    def running(ctx):
        first = ctx.step("first", version, cost=Cost(usd="0.25", tokens=10))
        ctx.emit({"by": version()})
        if version() == "old":
            note("running")
            wait_for("never")
        return [first, ctx.step("second", version)]

    @job
    def sleeping(ctx):
        first = ctx.step("first", version)
        ctx.sleep("nap", 3600)
        return [first, version()]

    @job
    async def awaiting(ctx):
        return [await ctx.wait_signal("first"), await ctx.wait_signal("second")]

    @job
    def part(ctx, slow: bool = False):
        if slow:
            ctx.sleep("nap", 3600)
        return version()

    @job
    def parent(ctx):
        return ctx.map_children("parts", part, [{"slow": False}, {"slow": True}])

    @job
    def summary(batch_id: str):
        return batches.get(batch_id).progress().succeeded

    @job(backoff=[3600])
    def flaky():
        if version() == "old":
            raise ValueError("out of stock")
        return version()

    @job(encrypted=True, unique="invoice-7", run_after=timedelta(hours=1))
    def encrypted(amount: Decimal, due: date):
        return repr((amount, due))

    @job
    def hourly(label: str):
        note("hourly")
        return [label, version()]
"""
STUDIO_SETTINGS = """
    INSTALLED_APPS += ["studio"]
    BELAY["CELERY"] = {"APP": "studio.jobs.app", "ISOLATION": "thread"}
"""
# Each call of a step's function leaves the note "ran LABEL".
STUDIO_JOBS = """
    import asyncio
    from concurrent.futures import ThreadPoolExecutor
    from contextvars import copy_context
    from dataclasses import dataclass
    from datetime import date, timedelta
    from decimal import Decimal
    from celery import Celery
    from django import forms
    from django_belay import Budget, Cost, approvals, conf, current_context, current_step, job, patched, step
    from shop.jobs import note, version

    app = Celery("studio")

    def work(label):
        note(f"ran {label}")
        return version()

    @step
    def stamp(label: str) -> str:
        return work(label)

    @step
    async def download(name: str) -> str:
        return work(f"download {name}")

    @step
    async def translate(name: str) -> str:
        if name == "a" and version() == "old":
            await asyncio.Event().wait()
        return work(f"translate {name}")

    async def process(name):
        values = [name, await download(name), await translate(name)]
        note(f"processed {name}")
        return values

    @job
    async def concurrent():
        return await asyncio.gather(*map(process, "abc"))

    @job
    def threaded(ctx):
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(copy_context().run, stamp, f"thread {name}") for name in "ab"]
        ctx.sleep("nap", 3600)
        return [*(future.result() for future in futures), stamp("after threads")]

    @step
    def ask(label: str) -> list[str]:
        return [stamp(label), current_context().wait_signal("answer", newer=True)]

    @step
    def interview() -> list[list[str]]:
        return [ask("first question"), ask("second question")]

    @job
    def nested():
        return interview()

    @dataclass
    class Quote:
        amount: Decimal
        due: date

    @step
    def quote(due: date, lines: dict) -> Quote:
        work("quote")
        return Quote(Decimal("9.90"), due)

    @step
    def decline() -> None:
        raise LookupError(work("decline"))

    @step(max_attempts=2, backoff=[3600])
    def charge(card: str) -> str:
        if work("charge") == "old":
            current_context().emit(current_step().idempotency_key)
            raise ConnectionError
        return current_step().idempotency_key

    @job
    def recovering():
        value = quote(date(2025, 2, 1), {"tea": [1, 2.5, None]})
        is_patched = version() == "new" and patched("added")
        try:
            decline()
        except LookupError as error:
            return [repr(value), is_patched, repr(error), charge("card")]

    class RefundForm(forms.Form):
        amount = forms.DecimalField(max_value=500)

    @job
    def refund():
        decisions = [approvals.request(f"Refund order {order}?", form=RefundForm) for order in (1, 2)]
        return [[decision.approved, decision.by, repr(decision.data["amount"])] for decision in decisions]

    @job
    def draft(ctx):
        outline = stamp("outline")
        if "$forked_from" in ctx.job.meta:
            ctx.sleep("nap", 3600)
        return [outline, stamp("text")]

    @step(cost=Cost(usd="0.25"))
    def pay(label: str) -> str:
        return work(label)

    @job
    def spender(ctx):
        first = pay("payment 1")
        ctx.sleep("nap", 3600)
        return [first, *(pay(f"payment {number}") for number in (2, 3, 4))]

    @job(budget=Budget(usd="0.60", include_children=True))
    def sponsor(ctx):
        return ctx.map_children("spenders", spender, [{}])

    @job
    def agent():
        from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
        from pydantic_ai.models.function import FunctionModel
        from django_belay.contrib.pydantic_ai import DurableAgent

        def respond(messages, info):
            turn = len(messages) // 2
            by = work(f"model {turn}")
            if turn < 2:
                return ModelResponse([ToolCallPart("look_up", {"turn": turn, "by": by})])
            return ModelResponse([TextPart(" ".join(message.parts[0].content for message in messages[2::2]))])

        def look_up(turn: int, by: str) -> str:
            if turn:
                current_context().sleep("nap", 3600)
            return f"{by}/{work(f'tool {turn}')}"

        wrapped = Agent(FunctionModel(respond), name="clerk", tools=[look_up])
        return DurableAgent(wrapped).run_sync("Find the order.").output

    @app.task(bind=True, name="tasks.checkout")
    def checkout(self, due):
        receipt = stamp("receipt")
        if version() == "old":
            # A countdown would start from the system clock.
            raise self.retry(exc=OSError("mail is down"), eta=conf.clock().now() + timedelta(hours=1))
        return [repr(due), receipt, self.request.retries]

    @app.task(name="tasks.confirm")
    def confirm(values):
        return [*values, work("confirm")]
"""
MARKET_SETTINGS = """
    INSTALLED_APPS += ["market"]
"""
# Each call of the step's function leaves the note "did LABEL".
MARKET_JOBS = """
    import asyncio
    from django_belay import job, step
    from django_belay.exceptions import Cancel
    from shop.jobs import note, version, wait_for

    CENTURY = 100 * 365 * 86400

    @step
    def do(label: str) -> str:
        note(f"did {label}")
        return version()

    @job
    def race(ctx):
        return [
            ctx.first(
                bid=lambda: ctx.wait_signal(f"bid {lot}"),
                closed=lambda: ctx.wait_signal(f"closed {lot}", scope="auction"),
                expired=lambda: ctx.sleep(f"deadline {lot}", CENTURY),
            )
            for lot in (1, 2)
        ]

    @job
    async def task_race(ctx):
        tasks = [asyncio.ensure_future(ctx.wait_signal(name)) for name in ("a", "b", "c")]
        return [await task for task in asyncio.as_completed(tasks)]

    @job(unique="mailbox")
    def mailbox(ctx):
        first = ctx.receive()
        ctx.reply(first, version())
        ctx.sleep("nap", 3600)
        return [first.payload, *(ctx.receive().payload for _ in range(3))]

    @job
    def series(ctx, seen: list):
        if len(seen) == 3:
            return seen
        if seen:
            ctx.wait_signal("resume", scope="series")
        else:
            ctx.publish({"by": version()})
        ctx.continue_as_new(seen=[*seen, [ctx.receive().payload, version()]])

    @job
    def trip(ctx, city: str):
        booking = do(f"book {city}")
        try:
            ctx.wait_signal("paid")
        except Cancel:
            do(f"refund {city} {booking}")
            ctx.wait_signal("refunded", scope="bank")
            do(f"release {city} {booking}")
            raise

    @job(debounce=3600)
    def reindex(article: int):
        return [article, version()]

    @job(debounce=0.001)
    def recount(ctx):
        first = do("recount")
        ctx.wait_signal("resume", scope="series")
        return first

    @job
    def mail(label: str):
        return label

    @job
    def notifier(ctx):
        handle = mail.enqueue("recorded")
        ctx.emit("notified")
        first_id = ctx.step("id", lambda: handle.id)
        ctx.sleep("nap", 3600)
        return handle.id == first_id

    @job
    def killed_notifier():
        first = do("prepare")
        mail.enqueue("unrecorded")  # Only its unique key prevents a second job.
        if version() == "old":
            note("notified")
            wait_for("never")
        return first
"""


def create(
    project: Project, version: str, *, with_studio: bool = True, with_market: bool = True, **belay: object
) -> None:
    """Write the project. Its jobs put ``version``, "old" or "new", in their results."""
    project.create(
        JOBS,
        SETTINGS + (STUDIO_SETTINGS if with_studio else "") + (MARKET_SETTINGS if with_market else ""),
        migrate=False,
        # The stored jobs get older every day.
        RETENTION={"succeeded": None, "failed": None, "cancelled": None},
        ENCRYPTION_KEYS=[b"a key for tests, 32 bytes long.."],
        NODE_NAME=version,
        SWEEP_INTERVAL=0.2,
        CRON_INTERVAL=0.2,
        **belay,
    )
    project.write("studio/__init__.py")
    project.write("studio/jobs.py", STUDIO_JOBS)
    project.write("market/__init__.py")
    project.write("market/jobs.py", MARKET_JOBS)
    project.environment["VERSION"] = version
