"""The rules for keys, ``expires`` and ``meta``, over every way to create a job."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

import pytest
from django.db import transaction
from django.test import TestCase

from django_belay import Batch, Debounce, Shared, Unique, client, job, schedules, step
from django_belay.exceptions import ConfigurationError, InvalidInput, InvalidWorkflow, KeyConflict
from django_belay.records.retention import RetentionPolicy
from django_belay.testing import drain, simulated_time
from django_belay.workflows import call_kind
from tests.integration.api.entry_points import exceptions
from tests.integration.api.entry_points.cell import Cell
from tests.integration.api.entry_points.ways import WAYS
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.usefixtures("restore_registry")

#: These copy a stored job, or start from one that a call has created.
COPIES = ("continuation", "older continuation", "fork", "older fork")
#: One way of each family, and those that have no caller. The others are left for a release.
MAIN = (
    "enqueue", "enqueue_many", "enqueue_on_commit", "send", "django.tasks", "Workflow.add",
    "Workflow.add with call_kind", "ctx.spawn", "ctx.spawn with call_kind", "on_failure", "schedules.put",
    "schedules.run_now",
)  # fmt: skip


@pytest.fixture(autouse=True)
def clock():
    with simulated_time(datetime(2031, 5, 6, tzinfo=UTC)) as clock:
        yield clock


def over_ways(condition):
    """Run a test for each way that creates a new job, and meets a condition."""
    cases = [
        pytest.param(way, id=name, marks=() if name in MAIN else pytest.mark.release)
        for name, way in WAYS.items()
        if way.family not in COPIES and condition(way)
    ]
    return lambda test: pytest.mark.django_db(pytest.mark.parametrize("way", cases)(test))


def honours(way, probe):
    return exceptions.predict(way.family, probe, "none", is_in_call=False) == "honoured"


def create(way, clock, *, overrides=(), **options):
    """Return the cell, and the error that its caller got, if any."""
    cell = Cell(clock, "none")
    cell.options, cell.overrides = options, dict(overrides)
    for schedule in schedules.list():
        schedules.delete(schedule.name)
    try:
        way.create(cell)
    except Exception as error:
        return cell, error
    return cell, None


def is_in_admin(way):
    return any(way is other for name, other in WAYS.items() if name.startswith("admin"))


def assert_refused(way, cell, error, text):
    assert not cell.list_rows()
    assert error is not None
    # The admin shows its form again, or a message.
    assert is_in_admin(way) or text in str(error)


# Placeholders


@over_ways(lambda way: way.family not in ("handler", "task"))
def test_key_with_a_placeholder_is_refused(way, clock):
    keys = {
        "unique": "order-{continues}",
        "serial": lambda: "order-{continues}",
        "debounce": Debounce(1, key="order-%(continues)s"),
        "partition_key": "{continues!s}",
    }
    for option, key in keys.items():
        if honours(way, option):
            assert_refused(way, *create(way, clock, **{option: key}), "is not filled in")


@pytest.mark.django_db
def test_placeholder_of_a_task_or_an_unregistered_kind_is_refused():
    from tests.app.tasks import task

    def refund(order_id): ...

    refund.__qualname__ = "refund"
    with pytest.raises(InvalidInput, match=r"unique: .*'\{order_id\}'"):
        task(unique="order-{order_id}")(refund).enqueue(7)
    with pytest.raises(InvalidInput, match=r"serial: .*'\{order.id\}'"):
        client.enqueue_job("Other", {"order": {"id": 7}}, serial=Shared("{order.id}", across="kinds"))


@pytest.mark.django_db
@pytest.mark.parametrize("key", ["ledger", "{billing}:lock", '{"ledger": 7}', "render:Dear {ledger}"])
def test_key_that_only_resembles_a_template_is_accepted(key):
    post = job(kind="keys.post")(lambda ledger, text: None)
    assert post.using(unique=key, serial=key).enqueue(7, "Dear {ledger}").job.unique_key == key


@pytest.mark.django_db
def test_key_may_change_the_case_of_its_data():
    mail = job(kind="keys.mail", unique=lambda subject: subject.lower())(lambda name, subject: None)
    assert mail.enqueue("Ann", "Hello {Name}").job.unique_key == "hello {name}"


@pytest.mark.django_db
def test_placeholder_does_not_lose_a_failure_handler(clock):
    cell = Cell(clock, "none")
    cell.options["serial"] = lambda: "order-{continues}"
    WAYS["on_failure"].create(cell)
    assert cell.work().state == "succeeded"


# Keys that kinds share


def hold(unique, number):
    holder = job(kind=f"keys.holder{number}", queue="idle", run_after="1d", unique=unique)(lambda: None)
    return holder.enqueue()


def list_scopes(way):
    scopes = [{}, {"scope": "always"}, {"within": "1000d"}]
    return scopes if honours(way, "unique within") else scopes[:1]


def has_caller(way):
    names = ("enqueue_on_commit", "schedules.put", "belay_cron put", "CRONS", "schedule that")
    return not any(way is other for name, other in WAYS.items() if name.startswith(names))


@over_ways(lambda way: honours(way, "unique"))
def test_duplicate_of_another_kind_raises_or_is_stored_as_failed(way, clock):
    for number, scope in enumerate(list_scopes(way)):
        unique = Unique(f"order-{number}", **scope)
        holder = hold(unique, number)
        cell, error = create(way, clock, unique=unique)
        if not has_caller(way):
            [entry] = cell.row.errors
            assert (error, cell.row.state, entry["error"]) == (None, "failed", "key_conflict")
            assert f"job {holder.id} of kind keys.holder" in entry["detail"]
            client.retry(cell.row.id)
            assert cell.work().state == "succeeded"
        elif is_in_admin(way):
            assert not cell.list_rows()
        else:
            assert_refused(way, cell, error, f"job {holder.id}")
            assert isinstance(error, InvalidWorkflow) if "member" in way.family else "Shared" in str(error)


@over_ways(lambda way: honours(way, "unique") and "member" not in way.family)
def test_shared_key_makes_the_call_a_duplicate(way, clock):
    for number, scope in enumerate(list_scopes(way)):
        key = f"order-{number}"
        hold(Unique(key, **scope), number)
        cell, error = create(way, clock, unique=Unique(Shared(key, across="kinds"), **scope))
        assert (error, cell.list_rows()) == (None, [])


@pytest.mark.django_db
def test_schedule_stores_that_its_key_is_shared():
    holder, report = hold("nightly", 0), job(kind="keys.report")(lambda: None)
    schedules.put("report", "@hourly", report, unique=Shared("nightly", across="kinds"))
    assert schedules.get("report").options == {"unique": {"key": "nightly", "across": ["kinds"]}}
    assert schedules.run_now("report") == holder


@pytest.mark.django_db
def test_job_under_a_former_kind_is_not_another_kind():
    holder = client.enqueue_job("keys.before", {}, unique="key")
    assert job(kind="keys.after", aliases=["keys.before"], unique="key")(lambda: None).enqueue() == holder


@pytest.mark.django_db
def test_conflict_enqueues_none_of_many_and_leaves_the_transaction_usable():
    hold("order-7", 0)
    ship = job(kind="keys.ship", unique=lambda order_id: f"order-{order_id}")(lambda order_id: None)
    with pytest.raises(KeyConflict):
        ship.enqueue_many([{"order_id": 6}, {"order_id": 7}, {"order_id": 8}])
    assert client.list_jobs(kind="keys.ship") == []


@pytest.mark.parametrize("has_commit", [False, True])
@pytest.mark.django_db(transaction=True)
def test_conflict_inside_atomic_is_raised_or_stored(has_commit, request):
    hold("order-7", 0)
    ship = job(kind="keys.ship", unique=lambda order_id: f"order-{order_id}")(lambda order_id: None)
    is_told = True
    with transaction.atomic():
        ship.enqueue(6)
        with suppress(KeyConflict):
            ship.enqueue(7)
            is_told = False
        transaction.set_rollback(not has_commit)
    states = {one.job.input["order_id"]: one.state for one in client.list_jobs(kind="keys.ship")}
    assert is_told == (request.config.getoption("--belay-storage") != "journal")
    assert states == ({} if not has_commit else {6: "ready"} if is_told else {6: "ready", 7: "failed"})


@pytest.mark.parametrize(
    "options",
    [
        {"unique": Shared(True, across="kinds")},
        {"unique": Shared("key", across="queues")},
        {"unique": Shared("key", across=[])},
        {"serial": Shared("", across="kinds")},
        {"debounce": Debounce(1, key=Shared("key", across="kinds"))},
    ],
)
def test_invalid_declaration_is_refused(options):
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        job(kind="keys.invalid", **options)(lambda: None)


# Keys that outlive their jobs


def prune(clock):
    clock.advance(timedelta(days=30))
    return storage().prune_jobs(RetentionPolicy({"succeeded": timedelta(0)}), now=clock.now())


@pytest.mark.first_case
@over_ways(lambda way: honours(way, "unique within"))
def test_always_key_outlives_its_job(way, clock):
    cell, error = create(way, clock, unique=Unique("event-1", scope="always"))
    job_id = cell.work().id
    assert prune(clock)
    assert (error, cell.list_rows()) == (None, [])
    if way.family == "task":
        from django_belay.tasks_backend._run import find_task

        assert find_task(cell.kind).enqueue().status == "SUCCESSFUL"
    else:
        with suppress(InvalidWorkflow):
            way.create(cell)
        handle = cell.enqueue_again()
        assert (handle.id, handle.state, handle.duplicate) == (job_id, "succeeded", True)
    assert cell.list_rows() == []


@pytest.mark.django_db
def test_duplicate_of_a_forked_task_does_not_look_pending_after_pruning(clock):
    from tests.app.tasks import task

    def credit(): ...

    credit.__qualname__ = "credit"
    once = task(unique=Unique(scope="always"))(credit)
    first = once.enqueue()
    client.fork(int(first.id), replace=True)
    storage().prune_jobs(RetentionPolicy({"cancelled": timedelta(0)}), now=clock.advance(60))
    again = once.enqueue()
    assert (again.id, again.status) == (first.id, "FAILED")


@pytest.mark.django_db
def test_kept_key_is_found_under_a_former_kind(clock):
    always = Unique(scope="always")
    first = job(kind="keys.before", unique=always)(lambda event: None).enqueue("a")
    drain()
    assert prune(clock) == 1
    renamed = job(kind="keys.after", aliases=["keys.before"], unique=always)(lambda event: None)
    assert renamed.enqueue("a") == first
    assert not renamed.enqueue("b").duplicate


# Serial jobs that expire


@pytest.mark.first_case
@over_ways(lambda way: honours(way, "serial"))
def test_wait_for_the_turn_counts_toward_expires(way, clock):
    for wait, state in ((599, "succeeded"), (601, "cancelled")):
        first = job(kind=f"keys.first{wait}", queue="idle", run_after="9d", serial="line")(
            lambda: None
        ).enqueue()
        lateness = 9 * 3_600 if way is WAYS["schedule that catches up"] else 0
        cell, error = create(way, clock, serial="line", expires=600 + lateness)
        assert (error, cell.row.state) == (None, "held")
        clock.advance(wait)
        with cell.commit_callbacks():
            first.cancel()
        assert (cell.work(after=0).state, cell.runs) == (state, state == "succeeded")


@pytest.mark.django_db
@pytest.mark.parametrize("change", ["run_after", "reschedule", "retry", "continuation"])
def test_expires_counts_from_when_a_serial_job_is_due(change, clock):
    @job(kind="keys.late", serial="line", expires=600)
    def late(ctx, continues=False):
        if continues:
            clock.advance(400)
            ctx.continue_as_new()

    first = job(kind="keys.first", run_after="9d", serial="line")(lambda: None).enqueue()
    handle = late.using(run_after=300 if change == "run_after" else None).enqueue(change == "continuation")
    clock.advance(500 if change == "continuation" else 800)
    with TestCase.captureOnCommitCallbacks(execute=True):
        first.cancel()
    clock.advance(1)
    with TestCase.captureOnCommitCallbacks(execute=True):
        if change == "reschedule":
            handle.reschedule(1)
        elif change == "retry":
            drain()
            assert handle.refresh().state == "cancelled"
            handle.retry()
    clock.advance(1)
    drain()
    assert handle.refresh().state == "succeeded"


undone = []


@step
def undo() -> None:
    undone.append(True)


@pytest.mark.django_db
def test_cleanup_job_does_not_expire(clock):
    @job(kind="keys.aborts", serial="line", expires=60)
    def aborts(ctx):
        ctx.on_abort(undo)
        ctx.fail("No.")

    undone.clear()
    aborts.enqueue()
    drain(limit=1)
    assert not undone
    clock.advance(600)
    drain()
    assert undone


# meta and call_kind()


@pytest.mark.first_case
@over_ways(lambda way: "meta" in way.takes)
def test_meta_is_merged_by_key(way, clock):
    cell, error = create(way, clock, meta={"team": "red", "size": 1}, overrides={"meta": {"size": 2}})
    assert error is None
    assert (cell.row.meta["team"], cell.row.meta["size"]) == ("red", 2)


@pytest.mark.django_db
def test_call_kind_gives_a_registered_job_the_same_keys():
    @job(kind="keys.close", unique=lambda day, region: f"{day:%Y%m}-{region}")
    def close(day: date, region: str = "north"): ...

    batch = Batch()
    batch.add(call_kind("keys.close", {"day": "2031-05-06"}))
    batch.enqueue()
    assert close.enqueue(date(2031, 5, 7)).duplicate
