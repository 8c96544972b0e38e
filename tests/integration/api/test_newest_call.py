"""``Unique(replace=True)``, and the plain unique calls that follow a job that is being cancelled."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context
from functools import partial
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connections, transaction

from django_belay import Shared, Unique, Workflow, client, job, schedules, step
from django_belay.exceptions import Cancel, ConfigurationError, InvalidWorkflow, KeyConflict, LeaseLost
from django_belay.signals import job_finished
from django_belay.testing import Crons, drain, simulated_time
from tests.integration.lookups import get_row, rows

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]
committed = pytest.mark.django_db(transaction=True)
NEWEST = Unique("cart", replace=True)
seen = []
#: The notes that raise an error instead, and the functions to call when a note is made.
broken, hooks = set(), {}


@pytest.fixture
def clock():
    for values in seen, broken, hooks:
        values.clear()
    with simulated_time() as clock:
        yield clock


def note(text):
    if text in broken:
        raise OSError(text)
    seen.append(text)
    hooks.pop(text, lambda: None)()


@step
def refund(number: int) -> None:
    note(f"refund {number}")


@step(undo=refund)
def charge(number: int) -> None:
    note(f"charge {number}")


@step
def pack(number: int) -> None:
    note(f"pack {number}")


@pytest.fixture
def order():
    @job(kind="newest.part", max_attempts=1)
    def part(ctx, number: int):
        charge(number)
        pack(number)
        ctx.wait_signal("shipped")

    @job(kind="newest.order", unique=NEWEST, max_attempts=1)
    def order(ctx, number: int, way: str = ""):
        if way in ("spawn", "continue"):
            ctx.spawn("part", part, {"number": number * 10})
        if way == "continue":
            ctx.continue_as_new(number=number)
        charge(number)
        pack(number)
        try:
            ctx.wait_signal("shipped")
        except Cancel:
            if way == "again":
                order.enqueue(number)
            raise

    return order


def money():
    return [text for text in seen if not text.startswith("pack")]


def state(handle):
    return get_row(handle.id).state


def show(handle):
    output = StringIO()
    call_command("belay_jobs", "show", str(handle.id), stdout=output)
    return " ".join(output.getvalue().split())


@pytest.fixture
def in_thread():
    """Call a function as another request would. A thread that a job started would belong to that job."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        call = partial(Context().run, pool.submit)
        yield lambda function: call(function).result()
        pool.submit(connections.close_all)


def settle():
    drain(with_scheduled=True)


def test_a_burst_waits_until_the_first_job_is_undone(order):
    first = order.enqueue(1)
    drain()
    second, third = order.enqueue(2), order.enqueue(3)
    assert (second.duplicate, third.duplicate) == (False, False)
    assert list(map(state, (first, second, third))) == ["cancelled", "cancelled", "held"]
    assert client.find("cart").id == third.id
    drain()
    assert money() == ["charge 1", "refund 1", "charge 3"]
    assert get_row(third.id).unique_key == "cart"
    assert f"replaced by job {second.id}" in show(first)
    assert f"replaced by job {third.id}" in show(second)


def test_job_finished_is_sent_once_for_each_replaced_job(order):
    def receiver(job, state, **kwargs):
        if state == "cancelled":
            cancelled.append(job.id)

    cancelled, first = [], order.enqueue(1)
    drain()
    job_finished.connect(receiver)
    try:
        second, _ = order.enqueue(2), order.enqueue(3)
        drain()
    finally:
        job_finished.disconnect(receiver)
    assert sorted(cancelled) == [first.id, second.id]


def test_the_last_call_of_a_bulk_enqueue_wins_for_each_key(order):
    keyed = order.using(unique=Unique(lambda number: f"cart-{number % 2}", replace=True))
    keyed.enqueue(0)
    keyed.enqueue_many({"number": number} for number in range(1, 6))
    drain()
    assert sorted(money()) == ["charge 4", "charge 5"]


@committed
def test_a_running_job_stops_before_the_new_one_starts(order, in_thread):
    hooks["charge 1"] = lambda: in_thread(lambda: order.enqueue(2))
    order.enqueue(1)
    drain()
    assert seen == ["charge 1", "refund 1", "charge 2", "pack 2"]


@pytest.mark.first_case
@pytest.mark.parametrize("way", ["spawn", "continue"])
def test_descendants_are_undone_first(order, way):
    order.enqueue(1, way)
    drain()
    seen.clear()
    order.enqueue(2)
    drain()
    assert (sorted(money()[:2]), money()[2:]) == (["refund 1", "refund 10"], ["charge 2"])


@pytest.mark.first_case
@pytest.mark.parametrize("remedy", ["retry", "dismiss"])
def test_a_failed_cleanup_holds_every_later_call(order, remedy):
    broken.add("refund 1")
    order.enqueue(1)
    drain()
    client.cancel(order.enqueue(2).id)  # The next call can't inherit this one's wait.
    settle()
    newest = order.enqueue(3)
    settle()
    [cleanup] = rows(states=["failed"])
    assert money() == ["charge 1"]
    assert f"cleanup job {cleanup.id}, which did not finish" in show(newest).replace("'", "")
    broken.clear()
    getattr(client, remedy)(cleanup.id)
    drain()
    assert money() == ["charge 1", *(["refund 1"] if remedy == "retry" else []), "charge 3"]


@pytest.mark.first_case
@pytest.mark.parametrize("remedy", ["unfreeze", "cancel"])
@pytest.mark.parametrize("number", [1, 10], ids=["holder", "child"])
def test_a_frozen_job_is_not_cancelled(order, remedy, number):
    broken.add(f"pack {number}")
    order.enqueue(1, "spawn")
    drain()
    [frozen], newest = rows(states=["paused"]), order.enqueue(2)
    settle()
    assert (state(frozen), state(newest)) == ("paused", "held")
    assert f"refund {number}" not in seen
    assert f"job {frozen.id}, which is frozen" in show(newest).replace("'", "")
    assert number == 10 or f"Job {newest.id} is waiting to replace" in show(frozen).replace("'", "")
    broken.clear()
    getattr(client, remedy)(frozen.id)
    drain()
    assert (sorted(money()[2:4]), money()[4:]) == (["refund 1", "refund 10"], ["charge 2"])


@pytest.mark.parametrize("caller", ["pack 1", "pack 10"], ids=["holder", "child"])
def test_a_call_from_the_work_itself_is_a_duplicate(order, caller):
    handles = []
    hooks[caller] = lambda: handles.append(order.enqueue(2))
    first = order.enqueue(1, "spawn")
    drain()
    assert [(one.id, one.duplicate) for one in handles] == [(first.id, True)]
    assert state(first) == "awaiting"


def test_a_cleanup_does_not_replace_the_newest_call(order):
    order.enqueue(1, "again")
    drain()
    order.enqueue(2)
    drain()
    assert money() == ["charge 1", "refund 1", "charge 2"]


def test_another_job_can_replace(order):
    @job(kind="newest.edit")
    def edit():
        order.enqueue(2)

    order.enqueue(1)
    drain()
    edit.enqueue()
    drain()
    assert money() == ["charge 1", "refund 1", "charge 2"]


@pytest.mark.first_case
@committed
@pytest.mark.parametrize("way", ["plain", "atomic", "step", "many"])
@pytest.mark.parametrize("has_newer", [True, False])
def test_a_caller_that_has_crashed_does_not_repeat_its_call(order, clock, way, has_newer):
    def call():
        with transaction.atomic() if way == "atomic" else nullcontext():
            inputs = [{"number": 0}, {"number": 1}]
            ids = order.enqueue_many(inputs).ids if way == "many" else [order.enqueue(1).id]
        calls.append(list(ids))
        if len(calls) == 1:
            raise LeaseLost

    @job(kind="newest.edit")
    def edit(ctx):
        pack(0)
        ctx.step("call", call) if way == "step" else call()
        ctx.wait_signal("again")
        order.enqueue(1)

    calls, handle = [], edit.enqueue()
    drain()
    if has_newer:
        order.enqueue(2)
    clock.advance(3600)
    settle()
    assert money() == (["charge 1", "refund 1", "charge 2"] if has_newer else ["charge 1"])
    assert calls == [calls[0]] * 2
    handle.signal("again")
    settle()
    assert money()[-2:] == [f"refund {1 + has_newer}", "charge 1"]


def test_plain_calls_messages_and_retries_leave_the_newest_call_alone(order):
    first = order.enqueue(1)
    drain()
    order.send("hello", input={"number": 9})
    assert state(first) != "cancelled"
    second, third = order.enqueue(2), order.enqueue(3)
    plain = order.using(unique="cart").enqueue(4)
    assert (plain.id, plain.duplicate) == (third.id, True)
    assert client.retry(first.id).reason == f"key held by {third.id}"
    assert not client.retry(second.id)
    client.cancel(third.id)
    newest = order.enqueue(5)
    drain()
    assert client.retry(third.id).reason == f"key held by {newest.id}"
    assert money() == ["charge 1", "refund 1", "charge 5"]


def test_a_call_that_was_replaced_while_it_waited_is_not_retried_out_of_turn(order):
    broken.add("refund 1")
    order.enqueue(1)
    drain()
    second = order.enqueue(2)
    client.cancel(order.enqueue(3).id)
    assert "enqueue it again" in client.retry(second.id).reason
    assert "belay_jobs retry" not in show(second)
    drain()
    assert money() == ["charge 1"]


def test_a_serial_job_joins_its_line_after_the_cleanup(order):
    serial = order.using(serial="till")
    serial.enqueue(1)
    drain()
    serial.enqueue(2)
    drain()
    later = serial.using(unique=None).enqueue(3)
    drain()
    assert (money(), state(later)) == (["charge 1", "refund 1", "charge 2"], "held")


def test_another_kind_is_replaced_only_if_the_key_is_shared(order):
    @job(kind="newest.other", unique=NEWEST)
    def other(): ...

    first = order.enqueue(1)
    with pytest.raises(KeyConflict):
        other.enqueue()
    assert state(first) == "ready"
    other.using(unique=Unique(Shared("cart", across="kinds"), replace=True)).enqueue()
    assert state(first) == "cancelled"


@pytest.mark.release
def test_a_schedule_replaces_its_previous_run(order, clock):
    schedules.put("hourly", "0 * * * *", order, input={"number": 1}, unique=Unique("run", replace=True))
    crons = Crons()
    for _ in range(2):
        clock.advance(3600)
        crons.fire()
        drain()
    assert money() == ["charge 1", "refund 1", "charge 1"]


def test_refusals(order):
    for options in {"scope": "always"}, {"within": 60}:
        with pytest.raises(ConfigurationError, match="replace cannot be combined"):
            order.using(unique=Unique(replace=True, **options))
    workflow = Workflow()
    workflow.add("a", order, number=1)
    with pytest.raises(InvalidWorkflow, match="cannot replace"):
        workflow.enqueue()


@committed
def test_a_call_takes_effect_when_it_commits(order, in_thread):
    first = order.enqueue(1)
    with suppress(OSError), transaction.atomic():
        order.enqueue(2)
        raise OSError
    assert [(row.id, row.state) for row in rows()] == [(first.id, "ready")]
    with transaction.atomic():
        newest = order.enqueue(3)
        in_thread(lambda: seen.append(state(first)))
    assert (seen, state(first), state(newest)) == (["ready"], "cancelled", "ready")


@pytest.mark.first_case
@committed
@pytest.mark.postgres
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "SERIALIZABLE"])
@pytest.mark.parametrize("is_lost", [False, True], ids=["after each commit", "by the sweeper"])
def test_the_last_commit_wins(order, in_thread, monkeypatch, is_lost, isolation):
    with monkeypatch.context() as patch:
        if is_lost:  # Each process dies just after its commit.
            patch.setattr("django_belay.db.postgres.DjangoSession.after_commit", lambda self, work: None)
        with transaction.atomic():
            connections["default"].cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}")
            order.enqueue(1)
            in_thread(transaction.atomic()(lambda: order.enqueue(2)))
            in_thread(lambda: order.enqueue(3))
    drain()
    assert money() == ["charge 1"]


@committed
@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_plain_call_follows_a_running_job_that_is_cancelled(order, in_thread, is_atomic):
    plain, handles = order.using(unique="cart"), []

    def upload_again():
        client.cancel(first.id)
        handles.append(plain.enqueue(2))

    def on_charge():
        in_thread(transaction.atomic()(upload_again) if is_atomic else upload_again)
        in_thread(lambda: handles.append(plain.enqueue(3)))
        handles.append(plain.enqueue(4))

    hooks["charge 1"] = on_charge
    first = plain.enqueue(1)
    drain()
    assert money() == ["charge 1", "refund 1", "charge 2"]
    assert [(one.id, one.duplicate) for one in handles] == [(handles[0].id, n > 0) for n in range(3)]


@committed
def test_a_plain_call_follows_a_job_that_its_transaction_cancels(order):
    plain = order.using(unique="cart")
    newest = plain.enqueue(1)
    drain()
    for number in 2, 3:  # The second time, the job that is cancelled is still waiting for the key.
        with transaction.atomic():
            client.cancel(newest.id)
            newest = plain.enqueue(number)
    drain()
    assert money() == ["charge 1", "refund 1", "charge 3"]


def test_a_cancelled_job_cannot_enqueue_itself(order):
    plain = order.using(unique="cart")
    hooks["charge 1"] = lambda: (client.cancel(first.id), plain.enqueue(2))
    first = plain.enqueue(1)
    drain()
    assert money() == ["charge 1", "refund 1"]
