"""The options of jobs as a user writes them; checked by mypy and pyright, not run."""

# mypy: warn-unused-ignores, allow-untyped-defs, allow-incomplete-defs
# pyright: reportUnnecessaryTypeIgnoreComment=error

from __future__ import annotations

from datetime import timedelta

from django.utils.translation import gettext_lazy

from django_belay import (
    Chunk,
    Debounce,
    JobContext,
    Serial,
    Unique,
    client,
    enqueue_job,
    get_job,
    job,
    list_jobs,
    step,
)
from django_belay.workflows import call_kind


@job(
    kind="shop.notify", aliases=["shop.tell"], backoff=[1, timedelta(minutes=1)], retry_on=(OSError, KeyError)
)
def notify(user_id, copies: int = 1) -> None: ...


@job(on_failure=notify, timeout=1.5, isolation="process", give_up_on=ValueError, chunk=None)
def ship(ctx, order_id: int) -> None: ...


@step(timeout="30s", retry_for="2h", backoff=["1s", 5], wait_in_place="2s")
def call_carrier() -> None: ...


@job(retention={"succeeded": "30d", "failed": None}, retry_for=timedelta(hours=2))
def audited() -> None: ...


@job(timeout="5m", expires="1d", backoff=lambda attempt: f"{attempt}m", unique=Unique(within="1h"))
def remind(ctx: JobContext) -> None:
    ctx.sleep("nap", "1h")
    ctx.wait_signal("go", timeout="2d")
    ctx.snooze("5m")


def use_text() -> None:
    job(chunk=Chunk(gather="2s"))
    ship.using(debounce="5s", run_after=60).using(debounce=Debounce("5s", max_delay="1m"), run_after="1m")
    get_job("123").result(timeout="5m")
    get_job(123).result(timeout=timedelta(minutes=5))
    client.reschedule("123", "5m")
    list_jobs(ids=["1", 2], parent_id="3", before_id="4")
    get_job(1.5)  # type: ignore[arg-type]


def use() -> None:
    notify.using(serial=lambda user_id: f"user:{user_id}", unique=True, meta={"a": [1]}).enqueue(7)
    ship.using(unique=Unique("cart", replace=True), serial=Serial("till", hold=True))
    notify.using(debounce=Debounce(5), unique=None, serial=False).enqueue(user_id=7, copies=2)
    ship.using(deadline="15m").using(deadline=None).enqueue(1).retry(deadline=timedelta(hours=1))
    ship.using(debounce=timedelta(seconds=5), run_after=timedelta(hours=1)).enqueue(1)
    ship.using(unique=Unique("k"), partition_key="a", max_attempts=None).enqueue(order_id=1)
    ship.using(unique=gettext_lazy("k")).enqueue(order_id=1)
    notify.enqueue(7, "two")  # type: ignore[arg-type]
    ship.enqueue("one")  # type: ignore[arg-type]
    ship.using(qeue="mail")  # type: ignore[call-arg]
    ship.using(timeout=5)  # type: ignore[call-arg]
    ship.using(priority="high")  # type: ignore[arg-type]
    ship.using(serial=5)  # type: ignore[arg-type]
    ship.using(debounce=[5])  # type: ignore[arg-type]
    ship.using(unique=5)  # type: ignore[arg-type]
    ship.using(run_after=[60])  # type: ignore[arg-type]
    job(retries=3)  # type: ignore[call-overload]
    job(isolation="fork")  # type: ignore[call-overload]
    job(chunk=Chunk(), queue=1)  # type: ignore[call-overload]
    enqueue_job("MyApp.Mailer", qeue="mail")  # type: ignore[call-arg]
    call_kind("MyApp.Mailer", priority="high")  # type: ignore[arg-type]
