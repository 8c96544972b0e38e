"""The project that a released version leaves unfinished and the current version resumes."""

from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

from tests.projects.project import Project

DATA = Path(__file__).parent / "releases"
RELEASES = sorted(DATA.glob("*"))
PREVIOUS_RELEASE = "2b0e71c3"
#: The keys of ``BELAY`` that the previous release needs to behave as its manual describes.
PREVIOUS_SETTINGS = {}
#: The releases that have ``@step`` and the other features that the app ``studio`` uses.
SINCE_STEPS = [release for release in RELEASES if release.name != "0d41ca8"]
#: The releases that have messages and the other features that the app ``market`` uses.
SINCE_MESSAGES = [release for release in SINCE_STEPS if release.name != "65adb20"]
#: The releases that have an outbox, compensations and the other features that the app ``depot`` uses.
SINCE_OUTBOX = [release for release in SINCE_MESSAGES if release.name != "f8ddcde9"]
#: The releases that have shared compensations and the other features that the app ``bank`` uses.
SINCE_1_1 = [release for release in SINCE_OUTBOX if release.name != "b4b24e46"]
#: The releases that have undos, step limits and the other features that the app ``hotel`` uses.
SINCE_1_2 = [release for release in SINCE_1_1 if release.name != "c1bdd508"]
#: The releases that freeze a job that doesn't match its history, as the app ``clinic`` needs.
SINCE_1_3 = [release for release in SINCE_1_2 if release.name != "31126db6"]
#: The releases that freeze a job after an accident, as the app ``garage`` needs.
SINCE_1_4 = [release for release in SINCE_1_3 if release.name != "8b0a6482"]
#: The releases that freeze a job after a handler's step, and state run rules, as the app ``bakery`` needs.
SINCE_1_5 = [release for release in SINCE_1_4 if release.name != "b09babb7"]
#: The releases that have deadlines, tags and the other features that the app ``library`` uses.
SINCE_2_0 = [release for release in SINCE_1_5 if release.name not in ("86cb3b69", "c87bd52d")]
#: The releases that have caps, encrypted steps and the other features that the app ``school`` uses.
SINCE_3_0 = [release for release in SINCE_2_0 if release.name != "2b0e71c3"]
# In the past, so that every lease, sleep and backoff has expired whenever the tests run.
WRITTEN_AT = datetime(2025, 1, 6, 12, 30, tzinfo=UTC)

SETTINGS = """
    import os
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
DEPOT_SETTINGS = """
    INSTALLED_APPS += ["depot"]
    BELAY["QUEUES"] = {"default": 80 if BELAY["NODE_NAME"] == "old" else 10, "ledger": 1}  # --once claims one batch.
"""
# The models have no tables, because comparing arguments must not query the database.
DEPOT_MODELS = """
    import uuid
    from django.db import models

    class Shelf(models.Model):
        name = models.CharField(max_length=20)

    class Parcel(models.Model):
        shelf = models.ForeignKey(Shelf, models.CASCADE)
        weight = models.IntegerField()
        token = models.UUIDField(default=uuid.uuid4)
        due = models.DateField(null=True)
"""
# Each call of a step's function leaves the note "handled LABEL".
# Don't edit the functions that lead to ctx.now(), not even their comments: b4b24e46 stored hashes of their code.
DEPOT_JOBS = """
    from datetime import date, timedelta
    from django.core.mail import EmailMessage
    from django.db.models import Count, Q
    from django_belay import approvals, job, step
    from depot.models import Parcel, Shelf
    from shop.jobs import note, version

    def work(label):
        note(f"handled {label}")
        return version()

    def with_nap(ctx, first, second, third):
        yield from (first, second)
        ctx.sleep("nap", 3600)
        yield third

    @step
    def handle(label: str, value=None) -> str:
        return work(label)

    @step
    def undo(label: str, by: str, due: date) -> None:
        if label.endswith("b") and version() == "old":
            raise ConnectionError
        work(f"undo {label} {by} {due.year}")

    @job(backoff=[3600])
    def saga(ctx, name: str):
        for label in (f"{name} {letter}" for letter in "abcd"):
            compensation = ctx.on_abort(undo, label, handle(label), due=date(2025, 2, 1))
        compensation.withdraw()
        if ctx.wait_signal("outcome") == "fail":
            ctx.fail("out of stock")
        return version()

    def age(time):
        return "old" if time.date() == date(2025, 1, 6) else "new"

    def read_clock(ctx):
        return ctx.now()

    @job
    def timed(ctx):
        times = [ctx.now(), read_clock(ctx), read_clock(ctx)]
        recorded = ctx.step("times", lambda: str(times))
        ctx.sleep("nap", 3600)
        return [recorded == str(times), *map(age, [*times, read_clock(ctx), ctx.now()])]

    @job
    def expiring(ctx):
        times = [ctx.now()]
        while times[-1] < times[0] + timedelta(days=1):
            ctx.sleep("poll", 3600 if len(times) > 2 else 0)
            times.append(ctx.now())
        return list(map(age, times))

    @job
    def polling(ctx):
        start = ctx.now()
        while version() == "old" and ctx.now() < start + timedelta(days=1):
            ctx.sleep("poll", 3600)
        return [age(start), age(ctx.now())]

    @job
    def wrapped_polling(ctx):
        start = read_clock(ctx)
        while version() == "old" and read_clock(ctx) < start + timedelta(days=1):
            ctx.sleep("poll", 3600)
        return [age(start), age(read_clock(ctx))]

    @job
    def querysets(ctx):
        parcels = Parcel.objects.filter(shelf__name__in=["a", "b"], due__lt=date(2025, 2, 1)).order_by("-weight")
        return [handle(f"queryset {n}", parcels.filter(weight=n)[:10]) for n in with_nap(ctx, 1, 2, 3)]

    @job
    def aggregates(ctx):
        return [
            handle(f"aggregate {n}", Shelf.objects.annotate(heavy=Count("parcel", filter=Q(parcel__weight__gt=n))))
            for n in with_nap(ctx, 1, 2, 3)
        ]

    @job
    def instances(ctx):
        return [
            handle(f"instance {n}", Parcel(shelf_id=7, weight=n, due=date(2025, 2, n)))
            for n in with_nap(ctx, 1, 2, 3)
        ]

    @job
    def emails(ctx):
        return [
            handle(f"email {n}", EmailMessage(f"Parcel {n}", "It is here.", "depot@example.com", [f"{n}@example.com"]))
            for n in with_nap(ctx, 1, 2, 3)
        ]

    class Courier:
        def __init__(self):
            self.route_id, self.name, self.rates = 7, "express", {"Oslo": [1, 2.5]}

        @step
        def deliver(self, number: int) -> str:
            return work(f"method {number}")

    @job
    def methods(ctx):
        courier = Courier()
        return [courier.deliver(n) for n in with_nap(ctx, 1, 2, 3)]

    @job
    def objects(ctx):
        return [handle(f"object {n}", Courier()) for n in with_nap(ctx, 1, 2, 3)]

    @step
    def read_line(file) -> list[str]:
        line = file.readline().strip()
        return [line, work(f"line {line}")]

    @job
    def reading(ctx):
        with open("depot/lines.txt") as file:
            return [read_line(file) for _ in with_nap(ctx, 1, 2, 3)]

    @job(serial="account-7")
    def serial(ctx, number: int):
        first = handle(f"serial {number} begins")
        if number == 2:
            ctx.sleep("nap", 3600)
        return [first, handle(f"serial {number} ends")]

    # The rows of the outbox enqueue or change the remaining jobs.

    @job(max_attempts=1)
    def target(ctx, label: str, fails: bool = False):
        first = handle(f"outbox {label}")
        if fails and version() == "old":
            raise ValueError("out of stock")
        return [first, ctx.step("last", version)]

    @job
    def listener(ctx):
        signal = ctx.wait_signal("go")
        decision = approvals.request("Ship it?") if signal == "ask" else None
        return decision.by if decision else signal

    @job
    def receiver(ctx):
        return ctx.receive().payload

    @step(atomic=True)
    def post() -> str:
        return work("outbox atomic")

    @job(queue="ledger", max_attempts=1)
    def ledger(ctx):
        if ctx.job.attempt == 1:  # Only a job that has started can have a step in the outbox.
            raise ConnectionError
        return [post(), version()]
"""
BANK_SETTINGS = """
    INSTALLED_APPS += ["bank"]
    if os.environ.get("QUEUE") == "bank":
        BELAY["QUEUES"] = {"bank": 1}
        BELAY.pop("STEP_DEFAULTS", None)  # Its steps back off, even while a release is recorded.
"""
# Each call of a step's function leaves the note "booked LABEL".
BANK_JOBS = """
    from django.core.exceptions import ValidationError
    from django.db import transaction
    from django_belay import current_step, job, step
    from shop.jobs import note, query, version

    def work(label):
        note(f"booked {label}")
        return version()

    @step
    def book(label: str) -> str:
        return work(label)

    def transfer(label: str) -> int:
        if work(f"{label} {current_step().attempt}") == "old":
            raise ConnectionError
        return current_step().attempt

    @job(queue="bank")
    def parked_backoff():
        return [book("before parking"), step(backoff=[0.1, 3600])(transfer)("parked")]

    @job
    def backoff_in_place():
        return [book("before waiting"), step(max_attempts=2, backoff=[60], wait_in_place=120)(transfer)("in place")]

    @job
    def shared(ctx, name: str):
        ctx.on_abort(book, f"refund {name} {book(f'charge {name}')}")
        ctx.step("label", version)
        ctx.wait_signal("ship")
        return book(f"ship {name}")

    @step
    def reserve() -> str:
        query("UPDATE django_migrations SET name = name")
        return work("reserve")

    @job(backoff=[3600])
    def discarded(ctx, name: str):
        ctx.on_abort(book, f"close {name}")
        book(f"open {name}")
        with transaction.atomic():
            ctx.on_abort(book, f"release {name} {reserve()}")
            if version() == "old":
                raise ConnectionError
        ctx.fail("out of stock")

    @job
    def forced(ctx, name: str):
        first = book(f"prepare {name}")
        try:
            if ctx.attempt == 1:
                raise ConnectionError
        except ConnectionError:
            book(f"apologize {name}")
            raise
        second = book(f"deliver {name}")
        ctx.wait_signal("resume", scope="series")
        return [first, second]

    @step(give_up_on=ValidationError)
    def validate() -> None:
        raise ValidationError(work("validate"))

    @job
    def invalid(ctx):
        try:
            validate()
        except ValidationError as error:
            messages = error.messages
        ctx.sleep("nap", 3600)
        return messages
"""
HOTEL_SETTINGS = """
    INSTALLED_APPS += ["hotel"]
    BELAY["QUEUES"]["hotel"] = {"limit": 15, "partition": ("input", "name"), "fair": True, "total_limit": 15}
    BELAY["RATES"] = {"calls": {"allowed": 1, "period": 3600, "per_key": True}}
"""
# Each call of a step's function leaves the note "served LABEL".
HOTEL_JOBS = """
    import logging
    from datetime import date
    from django.core.exceptions import ValidationError
    from django_belay import current_step, job, step
    from django_belay.exceptions import Fail, RetryAfter
    from depot.models import Parcel
    from shop.jobs import note, version

    def work(label):
        note(f"served {label}")
        return version()

    @step
    def serve(label: str) -> str:
        return work(label)

    @step
    def release(label: str, result: str) -> None:
        if label == "blocked table" and version() == "old":
            raise Fail("no answer")
        work(f"release {label} {result}")

    @step(undo=release)
    def reserve(label: str) -> str:
        return work(f"reserve {label}")

    @job(queue="hotel")
    def stay(ctx, name: str):
        values = [reserve(f"{name} room"), reserve(f"{name} deposit")]
        ctx.withdraw_undo(reserve, f"{name} deposit")
        values.append(reserve(f"{name} table"))
        ctx.wait_signal("arrived")
        return values

    @step(undo=serve, undo_unfinished=True, max_attempts=2, backoff=[86400])
    def order(label: str) -> int:
        if version() == "old":
            raise ConnectionError("no answer")
        return current_step().attempt

    @job(queue="hotel")
    def retrying(name: str):
        return order(f"undo {name}")

    @job(queue="hotel")
    def resumed(ctx):
        ctx.on_abort(serve, f"apologize {serve('welcome')}")
        ctx.fail("overbooked")

    @step(rate="calls", rate_key="guest", max_attempts=2)
    def phone(guest: str) -> str:
        if work(f"phone {guest}") == "old" and guest == "busy":
            raise RetryAfter(3600)
        return version()

    @job(queue="hotel")
    def throttled():
        return [phone("free"), phone("free")]

    @job(queue="hotel")
    def paused():
        return phone("busy")

    @job(queue="hotel")
    def snoozed(ctx):
        logging.getLogger("hotel").warning("logged by %s", version())
        first = serve("before snoozing")
        if version() == "old":
            raise RetryAfter(3600)
        return [first, ctx.attempt]

    def save(parcel, key: int) -> None:
        work("save")
        parcel.pk, parcel.due, parcel._state.adding = key, date(2025, 2, key), False  # It has no table.

    @step
    def weigh(parcel) -> str:
        return work("weigh")

    @job(queue="hotel")
    def restored(ctx):
        first, second = Parcel(shelf_id=7, weight=1), Parcel(shelf_id=7, weight=2)
        step(save)(first, 1)
        ctx.step("second", save, second, 2)
        ctx.wait_signal("weigh")
        weighed = weigh(first)  # A replay has restored this argument.
        ctx.sleep("nap", 3600)
        return [weighed, *([one.pk, one.due.day] for one in (first, second))]

    @step
    def validate() -> None:
        raise ValidationError({"name": ValidationError(work("validate"), code="taken")})

    @job(queue="hotel")
    def invalid_field(ctx):
        try:
            validate()
        except ValidationError as error:
            details = [error.message_dict, error.error_dict["name"][0].code]
        ctx.sleep("nap", 3600)
        return details
"""
CLINIC_SETTINGS = """
    INSTALLED_APPS += ["clinic"]
    if os.environ.get("QUEUE") == "clinic":
        BELAY["QUEUES"] = {"clinic": 1}
"""
CLINIC_JOBS = """
    import os
    from django_belay import job, step
    from shop.jobs import version

    @step
    def examine() -> str:
        return version()

    @step
    def vaccinate() -> str:
        return version()

    @job(queue="clinic", max_attempts=1)
    def visit(ctx):
        first = vaccinate() if os.environ["CODE"] == "changed" else examine()
        return [first, ctx.wait_signal("results"), examine()]
"""
GARAGE_SETTINGS = """
    INSTALLED_APPS += ["garage"]
"""
# Each call of a step's function leaves the note "worked LABEL".
GARAGE_JOBS = """
    from django_belay import current_step, job, step
    from shop.jobs import note, version

    def work(label):
        note(f"worked {label}")
        return version()

    @step
    def refund(name: str, result: str) -> None:
        work(f"refund {name} {result}")

    @step(undo=refund)
    def charge(name: str) -> str:
        return work(f"charge {name}")

    @step
    def order(name: str) -> str:
        if work(f"order {name}") == "old":
            raise ConnectionError(current_step().idempotency_key)
        return current_step().idempotency_key

    @step
    def lock_up() -> str:
        return work("lock up")

    @job(max_attempts=1)
    def repair(name: str):
        return [charge(name), order(name)]

    @job(max_attempts=1)
    def overhaul():
        charged = charge("overhaul")
        try:
            key = order("overhaul")
        finally:
            lock_up()
        return [charged, key]

    @job(max_attempts=1)
    def supply():
        return order("supply")

    @job(max_attempts=1)
    def outsource(ctx):
        return [charge("outsource"), *ctx.map_children("supply", supply, [{}])]
"""
BAKERY_SETTINGS = """
    INSTALLED_APPS += ["bakery"]
    if os.environ.get("QUEUE") == "bakery":
        BELAY["QUEUES"] = {"bakery": 2}
"""
# Each call of a step's function leaves the note "baked LABEL".
BAKERY_JOBS = """
    from django_belay import job, step
    from shop.jobs import note, version

    def work(label):
        note(f"baked {label}")
        return version()

    @step
    def refund(name: str, result: str) -> None:
        work(f"refund {name} {result}")

    @step(undo=refund)
    def charge(name: str) -> str:
        return work(f"charge {name}")

    @step
    def deliver(name: str) -> str:
        if work(f"deliver {name}") == "old":
            raise ConnectionError("The van has broken down.")
        return version()

    @step
    def apologize(name: str) -> str:
        return work(f"apologize {name}")

    @job(queue="bakery")
    def cake(name: str):
        charged = charge(name)
        try:
            return [charged, deliver(name)]
        except ConnectionError:
            apologize(name)
            raise

    # PostgreSQL puts the shorter key first, and the journal's format sorts keys.
    @job
    def dough(ctx, flours: dict[str, int], continues: bool = False):
        if continues:
            ctx.continue_as_new(flours=flours)
        first = ctx.step("weigh", lambda: list(flours))
        ctx.wait_signal("ready")
        return [first, list(flours)]

    @job
    def taste(ctx):
        try:
            ctx.step("sample", lambda: 1 / 0)
        except ZeroDivisionError:
            pass
        return [ctx.step("season", version), ctx.wait_signal("ready")]

    @job
    def preheat(ctx, continues: bool = True):
        if continues:
            ctx.continue_as_new(continues=False)
        first = ctx.step("light", lambda: work("light"))
        ctx.wait_signal("ready")
        return [first, ctx.job.cron_name, ctx.job.cron_slot.hour]
"""
LIBRARY_SETTINGS = """
    INSTALLED_APPS += ["library"]
    BELAY["QUEUES"]["library"] = 30
    BELAY["TAGS"] = ["reader"]
"""
# Each call of a step's function leaves the note "lent LABEL".
LIBRARY_JOBS = """
    import asyncio
    from datetime import datetime
    from decimal import Decimal
    from functools import partial
    from uuid import UUID
    import django_belay
    from django.db import transaction
    from django_belay import Serial, Unique, step
    from depot.jobs import with_nap
    from shop.jobs import note, version
    from studio.jobs import app

    job = partial(django_belay.job, queue="library")

    def work(label):
        note(f"lent {label}")
        return version()

    def ask(label: str) -> str:
        if work(label) == "old":
            raise ConnectionError(f"no answer about {label}")
        return version()

    @step
    def release(label: str, result: str) -> None:
        work(f"release {label} {result}")

    @step(undo=release)
    def reserve(label: str) -> str:
        return work(f"reserve {label}")

    @job
    def complain(job_id: int, error: str):
        return error

    @job(deadline="1d", on_failure=complain)
    def loan(ctx, name: str, reader: int):
        return [reserve(name), ctx.wait_signal("returned")]

    @job(unique=Unique("atlas", replace=True))
    def request(ctx, edition: int):
        reserved = reserve(f"edition {edition}")
        if edition == 1:
            ctx.wait_signal("collected")
        return reserved

    @job(serial=Serial("desk", hold=True), max_attempts=1)
    def serve(ctx, number: int):
        return ctx.step("ask", ask, f"visitor {number}")

    @job(retention="10000d" if version() == "old" else "1d")  # Only its stored period keeps it.
    def receipt(reader: int):
        return version()

    @job(retention="1d")
    def slip():
        return version()

    @job(retention="1s", unique=Unique("card", scope="always"))
    def card():
        return work("card")

    @step
    def appraise():
        return {"price": Decimal("9.90"), "copies": [UUID(int=7), None], "shelves": {3}, "by": (work("appraise"),)}

    @job
    def catalog(ctx, due: datetime):
        value = appraise()
        ctx.sleep("nap", 3600)
        shelves = value.pop("shelves")
        return [*map(repr, value.values()), sorted(shelves | {4}), str(due.tzinfo)]

    def stamp(book: dict, label: str) -> None:
        book["stamps"].append([label, work(f"stamp {label}")])
        book.pop(label, None)

    @job(encrypted=True)
    def stamped(ctx, reader: int):
        book = {"stamps": [], "a": 1, "kept": 2}
        step(stamp)(book, "a")
        ctx.step("second", stamp, book, "b")
        ctx.sleep("nap", 3600)
        step(stamp)(book, "c")
        return book

    @job(encrypted=True, max_attempts=1)
    def confidential():
        raise LookupError(f"written by {version()}")

    @step
    async def shelve(shelf: list, title: str) -> None:
        await asyncio.sleep(0.05)  # So that the calls overlap.
        shelf.append([title, work(f"shelve {title}")])

    @job
    async def restock(ctx):
        shelf = []
        await asyncio.gather(shelve(shelf, "a"), shelve(shelf, "b"))
        await ctx.sleep("nap", 3600)
        await shelve(shelf, "c")
        return sorted(shelf)

    @job
    def inquire(ctx):
        errors = []
        for number in with_nap(ctx, 1, 2, 3):
            try:
                return [*errors, ctx.step("ask", ask, f"title {number}")]
            except ConnectionError as error:
                errors.append(str(error))

    @job
    def handled(ctx, recurs: bool):
        try:
            if recurs or version() == "old":
                raise ConnectionError  # Not in a step, so it has no record.
        except ConnectionError:
            waived = step(work)(f"waive {recurs}")
            ctx.sleep("nap", 3600)
            return [waived, version()]
        return step(work)("fine")

    @step(atomic=True)
    def announce() -> str:
        transaction.on_commit(lambda: ask("announcement"))
        return version()

    @job
    def accepted(ctx):
        announced = announce()
        ctx.sleep("nap", 3600)
        return [announced, version()]

    @app.task(name="tasks.remind")
    def remind():
        return work("remind")

    @job
    def sender(ctx):
        task = remind.delay()
        first_id = ctx.step("id", lambda: task.id)
        ctx.sleep("nap", 3600)
        return [task.id == first_id, task.id]
"""
SCHOOL_SETTINGS = """
    INSTALLED_APPS += ["school"]
    BELAY["QUEUES"]["school"] = {"limit": 20, "weight": 3}
    BELAY["RATES"]["plan"] = {"usd": 1, "resets": "monthly", "per_key": True}
    BELAY["RATES"]["words"] = ["100/h", {"tokens": 1000, "period": 7200}]
    BELAY["RATES"]["room"] = {"running": 1}
"""
# Each call of a step's function leaves the note "taught LABEL".
SCHOOL_JOBS = """
    import asyncio
    from decimal import Decimal
    from functools import partial
    import django_belay
    from django.db import transaction
    from django_belay import Cost, approvals, step
    from django_belay.exceptions import JobFailed
    from shop.jobs import note, version, wait_for

    job = partial(django_belay.job, queue="school")

    def work(label):
        note(f"taught {label}")
        return version()

    def hang(label: str) -> str:
        if work(label) == "old":
            wait_for("never")
        return version()

    @step
    def quote() -> list:
        return [Decimal("9.90"), work("quote")]

    @job
    def grade():
        return {"secret grade": version()}

    @job(encrypted=True, unique="enroll")
    def enroll(ctx):
        fee, quoted = quote()
        ctx.emit({"secret event": quoted})
        ctx.publish({"secret status": quoted})
        message = ctx.receive()
        ctx.reply(message, f"secret reply {quoted}")
        [graded] = ctx.map_children("grades", grade, [{}])
        decision = approvals.request("Is the secret pupil old enough?")
        return [repr(fee), quoted, message.payload, graded, decision.by, ctx.wait_signal("form")]

    @step(rate="plan", rate_key="pupil", cost=Cost(usd="0.60"))
    def coach(pupil: int, number: int) -> str:
        return work(f"coach {pupil} {number}")

    @job
    def tutor(pupil: int):
        return [coach(pupil, number) for number in (1, 2, 3)]

    @step(rate="words", estimate=Cost(tokens=500), cost=Cost(tokens=600))
    def dictate(number: int) -> str:
        return work(f"dictate {number}")

    @job
    def dictation():
        return [dictate(number) for number in (1, 2)]

    @job
    def lecture():
        return step(rate="room")(hang)("lecture")

    @job
    def seminar():
        return step(rate="room")(work)("seminar")

    def call_home(label: str) -> str:
        if work(label) == "old" or label == "lapsed":
            raise ConnectionError(version())
        return version()

    @job(retry_for="10000d", backoff=[900], max_attempts=1)
    def remind(label: str):
        return call_home(label)

    @job
    def excuse():
        try:
            return step(retry_for="1d", backoff=[3600])(call_home)("lapsed")
        except ConnectionError as error:
            return str(error)

    class Register:
        def __init__(self):
            self.term = "spring"

        @step
        def call(self, name: str) -> str:
            return work(f"call {name} {self.term}")

    @job
    def roll(ctx):
        register = Register()
        first = register.call("a")
        ctx.sleep("nap", 3600)
        return [first, register.call("b")]

    @step
    async def mark(marks: list, name: str) -> None:
        await asyncio.sleep(0.05)  # So that the calls overlap.
        marks.append([name, work(f"mark {name}")])

    @job
    async def exam(ctx):
        marks = []
        await asyncio.gather(mark(marks, "a"), mark(marks, "b"))
        await ctx.sleep("nap", 3600)
        return sorted(marks)

    @step(atomic=True)
    def notify() -> str:
        transaction.on_commit(lambda: hang("callback"))
        return version()

    @job
    def notice():
        return notify()

    @job(max_attempts=1)
    def petition():
        raise LookupError(f"secret refusal {version()}")

    @job(encrypted=True)
    def appeal(ctx):
        try:
            ctx.step("petition", lambda: ctx.call(petition))
        except JobFailed as error:
            refusal = error.errors[-1]["error"]
        ctx.sleep("nap", 3600)
        return [refusal, version()]

    @job
    def referral(name: str):
        return name

    @job
    def refer(reader: int):
        referral.enqueue("a friend")

    @job(unique="secret key")
    def alumnus(ctx):
        return [ctx.step("secret name", version), step(work)("alumnus")]
"""


def create(project: Project, version: str, release: Path | None = None, **belay: object) -> None:
    """Write the project, with the apps that ``release`` has recorded, or else with all.

    Its jobs put ``version``, "old" or "new", in their results.
    """
    apps = (
        (SINCE_STEPS, STUDIO_SETTINGS),
        (SINCE_MESSAGES, MARKET_SETTINGS),
        (SINCE_OUTBOX, DEPOT_SETTINGS),
        (SINCE_1_1, BANK_SETTINGS),
        (SINCE_1_2, HOTEL_SETTINGS),
        (SINCE_1_3, CLINIC_SETTINGS),
        (SINCE_1_4, GARAGE_SETTINGS),
        (SINCE_1_5, BAKERY_SETTINGS),
        (SINCE_2_0, LIBRARY_SETTINGS),
        (SINCE_3_0, SCHOOL_SETTINGS),
    )
    project.create(
        JOBS,
        SETTINGS + "".join(settings for releases, settings in apps if release in (None, *releases)),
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
    project.write("depot/__init__.py")
    project.write("depot/models.py", DEPOT_MODELS)
    project.write("depot/jobs.py", DEPOT_JOBS)
    project.write("depot/lines.txt", "a\nb\nc\nd\n")
    project.write("bank/__init__.py")
    project.write("bank/jobs.py", BANK_JOBS)
    project.write("hotel/__init__.py")
    project.write("hotel/jobs.py", HOTEL_JOBS)
    project.write("clinic/__init__.py")
    project.write("clinic/jobs.py", CLINIC_JOBS)
    project.write("garage/__init__.py")
    project.write("garage/jobs.py", GARAGE_JOBS)
    project.write("bakery/__init__.py")
    project.write("bakery/jobs.py", BAKERY_JOBS)
    project.write("library/__init__.py")
    project.write("library/jobs.py", LIBRARY_JOBS)
    project.write("school/__init__.py")
    project.write("school/jobs.py", SCHOOL_JOBS)
    project.environment["VERSION"] = version


def work_on(project: Project, queue: str, code: str = "original") -> None:
    """Run the due jobs of a queue that the other workers leave alone. The clinic also has "changed" code."""
    with mock.patch.dict(project.environment, QUEUE=queue, CODE=code):
        project.manage("belay_worker", "--once", f"--queue={queue}")
