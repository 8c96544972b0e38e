"""Debounced jobs, on a simulated clock."""

from datetime import timedelta
from io import StringIO
from unittest import mock

import pytest
from django.core.management import call_command
from django.db import connection, transaction

from django_belay import Debounce, client, job, schedules
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, StillDeferred, Unavailable
from django_belay.signals import job_enqueued
from django_belay.testing import (
    Crons,
    assert_enqueued,
    drain,
    override_belay,
    run_inline,
    simulated_time,
)
from tests.integration.lookups import count, rows

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]
committed = pytest.mark.django_db(transaction=True)


@pytest.fixture
def clock():
    with simulated_time() as clock:
        yield clock


@pytest.fixture
def seen():
    return []


@pytest.fixture
def reindex(seen):
    @job(kind="debounce.reindex", debounce=Debounce(10, key=lambda pk, text="": str(pk)), backoff=[60])
    def reindex(ctx, pk: int, text: str = ""):
        if text == "park":
            ctx.wait_signal("go")
        elif text == "flaky" and ctx.job.attempt == 1:
            raise OSError
        elif text == "fail":
            ctx.fail("no")
        elif text == "call":
            for again in "ab":
                reindex.using(debounce=0).enqueue(pk, again)
        elif text == "continue":
            ctx.continue_as_new(pk=pk, text="continued")
        elif text == "receive":
            text = ctx.receive().payload
        seen.append((pk, text))
        return text

    return reindex


def wait(clock, seconds):
    clock.advance(timedelta(seconds=seconds))
    return drain()


def states():
    return [row.state for row in rows()]


def test_calls_collapse_and_the_job_starts_after_the_quiet_time(reindex, clock, seen):
    first = reindex.enqueue(1, "a")
    wait(clock, 9)
    second, other = reindex.using(priority=3, meta={"by": "b"}).enqueue(1, "b"), reindex.enqueue(2, "c")
    assert (first.duplicate, second.duplicate, other.duplicate) == (False, True, False)
    assert assert_enqueued(reindex, pk=1, text="b", count=1) == [first] == [second]
    assert (first.job.priority, first.job.meta, count()) == (3, {"by": "b"}, 2)
    assert not wait(clock, 9.999)
    wait(clock, 0.001)
    assert seen == [(2, "c"), (1, "b")]
    assert reindex.enqueue(1, "d").duplicate is False


def test_key_defaults_to_the_arguments_and_belongs_to_one_kind(reindex):
    bill = job(kind="debounce.bill", debounce=timedelta(seconds=5))(lambda pk, rate=1: None)
    assert bill.enqueue(7) == bill.enqueue(rate=1, pk=7) != bill.enqueue(8)
    assert bill.using(debounce=Debounce(5, key="1")).enqueue(1) != reindex.enqueue(1)
    without_key = bill.using(debounce=Debounce(5, key=lambda pk: None))
    assert without_key.enqueue(9) != without_key.enqueue(9)


def test_encrypted_input_is_replaced(seen):
    with override_belay(ENCRYPTION_KEYS=[b"a" * 32]):
        secret = job(kind="debounce.secret", debounce=Debounce(0, key="k"), encrypted=True)(
            lambda pin: seen.append(pin)
        )
        assert secret.enqueue(1) == secret.enqueue(2)
        drain()
    assert seen == [2]


def test_constant_calls_postpone_the_job_only_until_its_maximum_delay(reindex, clock, seen):
    bounded = reindex.using(debounce=Debounce(10, key="k", max_delay=timedelta(seconds=25)))
    for second in range(0, 60, 5):
        bounded.enqueue(1, str(second))
        wait(clock, 5)
    assert seen == [(1, "20"), (1, "45")]


def test_due_job_keeps_its_place_in_the_queue(reindex, clock, seen):
    for pk in (1, 2, 1):
        reindex.using(debounce=0).enqueue(pk)
        clock.advance(timedelta(seconds=1))
    drain()
    assert seen == [(1, ""), (2, "")]


def test_another_delay_keeps_the_key_and_run_after_applies(reindex, clock, seen):
    assert reindex.enqueue(1, "a") == reindex.using(debounce=0).enqueue(1, "now")
    reindex.using(run_after=timedelta(seconds=30)).enqueue(2, "later")
    assert [len(wait(clock, seconds)) for seconds in (0, 29, 1)] == [1, 0, 1]
    assert seen == [(1, "now"), (2, "later")]


def test_calls_during_a_run_cause_one_more_run(reindex, seen):
    reindex.enqueue(1, "call")
    drain(with_scheduled=True)
    assert seen == [(1, "call"), (1, "b")]


@pytest.mark.parametrize("text", ["park", "flaky"])
def test_next_run_waits_for_a_job_that_is_parked_or_backing_off(reindex, clock, seen, text):
    first = reindex.enqueue(1, text)
    wait(clock, 10)
    second, third = reindex.enqueue(1, "a"), reindex.enqueue(1, "b")
    assert first != second == third
    assert (second.state, second.duplicate, third.duplicate) == ("held", False, True)
    assert not wait(clock, 59)
    first.signal("go")
    wait(clock, 1)
    assert seen == [(1, text), (1, "b")]


def test_next_run_keeps_its_quiet_time(reindex, clock, seen):
    first = reindex.enqueue(1, "park")
    wait(clock, 10)
    second = reindex.enqueue(1, "a")
    first.signal("go")
    assert wait(clock, 5).job_ids == [first.id]
    assert reindex.enqueue(1, "b") == second
    assert [len(wait(clock, seconds)) for seconds in (9, 1)] == [0, 1]
    assert seen[-1] == (1, "b")


@pytest.mark.parametrize("text", ["flaky", "fail", "continue"])
def test_ack_releases_the_next_run_without_the_sweeper(reindex, clock, seen, text):
    reindex.using(debounce=0, max_attempts=1).enqueue(1, text)
    storage = type(storage_for_client().storage)
    original = storage.ack

    def call_and_ack(*args, **kwargs):
        if count() == 1:
            reindex.using(debounce=0).enqueue(1, "next")
        return original(*args, **kwargs)

    with mock.patch.multiple(storage, ack=call_and_ack, resettle_lines=lambda *args, **kwargs: 0):
        drain()
    assert seen == [(1, "continued")] * (text == "continue") + [(1, "next")]


def test_call_does_not_replace_the_arguments_of_a_continuation(reindex, clock, seen):
    reindex.using(debounce=0).enqueue(1, "continue")
    drain(limit=1)
    reindex.enqueue(1, "next")
    wait(clock, 10)
    assert seen == [(1, "continued"), (1, "next")]


def test_operator_actions_never_make_runs_overlap(reindex, clock, seen):
    first = reindex.enqueue(1, "a")
    first.freeze()
    assert reindex.enqueue(1, "park").state == "paused"
    first.unfreeze()
    wait(clock, 10)
    second = reindex.enqueue(1, "b")
    second.cancel()
    third = reindex.enqueue(1, "c")
    assert second.retry().code == "key_held"
    third.cancel()
    assert second.retry().state == "held"
    assert not wait(clock, 10)
    first.cancel()
    drain()
    assert seen == [(1, "b")]
    third.retry()
    drain()
    assert seen == [(1, "b"), (1, "c")]


def test_next_run_receives_its_messages(reindex, clock, seen):
    first = reindex.enqueue(1, "park")
    wait(clock, 10)
    reindex.enqueue(1, "receive").send("hello")
    first.signal("go")
    wait(clock, 10)
    assert seen == [(1, "park"), (1, "hello")]


def test_enqueue_many_reports_the_merged_calls(reindex, seen):
    announced = []

    def receiver(job_ids, **kwargs):
        announced.extend(job_ids)

    job_enqueued.connect(receiver)
    report = reindex.enqueue_many([{"pk": n % 2, "text": str(n)} for n in range(5)])
    job_enqueued.disconnect(receiver)
    assert report.ids == [*announced, *announced, announced[0]]
    assert [duplicate.index for duplicate in report.duplicates] == [2, 3, 4]
    drain(with_scheduled=True)
    assert seen == [(0, "4"), (1, "3")]


@pytest.mark.parametrize("_", [None, pytest.param(None, marks=committed)], ids=["TestCase", "committed"])
def test_rollback_changes_nothing_and_the_delay_starts_at_the_commit(reindex, clock, _):
    first = reindex.enqueue(1, "a")
    before = rows()
    clock.advance(timedelta(seconds=5))
    with transaction.atomic():
        reindex.enqueue(1, "rolled back")
        transaction.set_rollback(True)
    assert rows() == before
    is_test_case = connection.in_atomic_block
    with transaction.atomic():
        handles = [reindex.enqueue(1, text) for text in "bc"]
        with transaction.atomic():
            reindex.enqueue(1, "rolled back")
            transaction.set_rollback(True)
        clock.advance(timedelta(seconds=0 if is_test_case else 60))
    assert [(handle.id, handle.duplicate) for handle in handles] == [(first.id, True)] * 2
    [row] = rows()
    assert (row.input["text"], row.ready_at) == ("c", clock.now() + timedelta(seconds=10))


@committed
def test_id_is_refused_until_the_commit(reindex):
    first = reindex.enqueue(1)
    with transaction.atomic():
        handle, report = reindex.enqueue(1), reindex.enqueue_many([{"pk": 1}, {"pk": 2}])
        for use in (lambda: handle.id, handle.cancel, handle.result, lambda: report.ids):
            with pytest.raises(StillDeferred, match="no ID until its transaction commits"):
                use()
        assert (handle.duplicate, len(report), "held" in repr(handle)) == (None, 2, True)
        assert "2 inserted" in repr(report)
    assert (handle.id, report.ids) == (first.id, [first.id, rows()[1].id])


@committed
def test_job_gets_the_final_id_of_a_call_in_a_transaction(reindex):
    @job(kind="debounce.caller")
    def caller(ctx):
        ctx.step("first", lambda: 1)
        with transaction.atomic():
            handle = reindex.enqueue(1)
        return handle.id

    first, handle = reindex.enqueue(1), caller.enqueue()
    drain()
    assert handle.result(timeout=0) == first.id


def test_retried_job_repeats_its_call(clock, seen):
    versions = []
    index = job(kind="debounce.index", debounce=0)(lambda: seen.append(versions[-1]))

    @job(kind="debounce.load", backoff=[60])
    def load(ctx):
        versions.append(ctx.attempt)
        index.enqueue()
        ctx.step("fetch", lambda: 1)
        assert ctx.attempt == 2

    handle = load.enqueue()
    drain()
    wait(clock, 100)
    assert (seen, states()) == ([1, 2], ["succeeded"] * 3)
    assert handle.replay().agrees
    assert count() == 3


@override_belay(
    QUEUES={
        "default": {"partition": ("input", "shop"), "rate": {"allowed": 1, "period": 10, "per_key": True}}
    }
)
def test_job_counts_for_the_partition_key_of_its_newest_call(seen):
    sync = job(kind="debounce.sync", debounce=Debounce(0, key=lambda shop, pk: pk))(
        lambda shop, pk: seen.append(shop)
    )
    for shop, pk in ("a1", "b2"):
        sync.enqueue(shop, pk)
    drain(limit=1)
    sync.enqueue("a", "2")
    drain()
    assert seen == ["a"]


@committed
@pytest.mark.postgres
@pytest.mark.parametrize("cause", ["outage", "manual commit"])
def test_sweeper_merges_calls_that_were_not_merged_after_their_commit(reindex, clock, seen, caplog, cause):
    reindex.enqueue(1, "a")
    if cause == "outage":
        with mock.patch.object(storage_for_client().session, "run_together", side_effect=Unavailable("down")):
            reindex.enqueue_many([{"pk": 1, "text": text} for text in "bc"])
        assert "leaving them to the sweeper" in caplog.text
    else:
        transaction.set_autocommit(False)
        with transaction.atomic():
            reindex.enqueue(1, "b")
        reindex.enqueue(1, "c")
        transaction.commit()
        transaction.set_autocommit(True)
    assert states() == ["ready", "held", "held"]
    drain(with_scheduled=True)
    assert (seen, states()) == ([(1, "c")], ["succeeded"])


@pytest.mark.journal
def test_sweeper_merges_calls_that_an_older_journal_owner_stored(reindex, seen):
    reindex.enqueue(1, "a")
    with mock.patch("django_belay.storage.journal.store.insert.is_next", return_value=False):
        reindex.enqueue_many([{"pk": 1, "text": "b"}, {"pk": 2, "text": "c"}, {"pk": 2, "text": "d"}])
    assert states() == ["ready", "held", "held", "held"]
    drain(with_scheduled=True)
    assert (seen, states()) == ([(1, "b"), (2, "d")], ["succeeded", "cancelled"] * 2)


@committed
@pytest.mark.postgres
def test_round_trips(reindex, django_assert_num_queries):
    reindex.enqueue(1)
    with transaction.atomic(), django_assert_num_queries(1):
        reindex.enqueue_many([{"pk": pk} for pk in range(50)])


def test_run_inline(reindex, seen):
    with run_inline(), transaction.atomic():
        reindex.using(debounce=0).enqueue(1, "a")
        assert seen == [(1, "a")]


def test_schedule_is_debounced(reindex, clock):
    schedules.put("index", "* * * * *", reindex, input={"pk": 1})
    crons = Crons()
    clock.advance(timedelta(minutes=1))
    assert crons.fire() == [reindex.enqueue(1)]
    clock.advance(timedelta(minutes=1))
    assert crons.fire() == [schedules.run_now("index")]
    assert (crons.fire(), states()) == ([], ["ready"])


def test_command(reindex):
    first, out = reindex.enqueue(1), StringIO()
    call_command("belay_enqueue", reindex.kind, input='{"pk": 1, "text": "now"}', debounce=0, stdout=out)
    assert out.getvalue() == f"{first.id} ready duplicate\n"
    call_command("belay_enqueue", "Other", "--foreign", "--debounce=2m", stdout=out)
    assert rows()[1].ready_at - rows()[1].inserted_at == timedelta(minutes=2)
    assert drain().job_ids == [first.id]
    assert client.get_row(first.id).input["text"] == "now"


@pytest.mark.parametrize(
    "debounce",
    [True, -1, "soon", float("inf"), 10**9, {"delay": 1}, Debounce(1, key=""), Debounce(5, max_delay=4)],
    ids=str,
)
def test_invalid_option(debounce):
    with pytest.raises(ConfigurationError, match=r"debounce.* must be"):
        job(kind="debounce.invalid", debounce=debounce)(lambda: None)


def test_unsupported_combinations_are_refused(reindex):
    with pytest.raises(ConfigurationError, match="unique cannot be combined with debounce"):
        reindex.using(unique=True)
    with pytest.raises(ConfigurationError, match="expires cannot be combined with debounce"):
        job(kind="debounce.expiring", expires=60)(lambda: None).using(debounce=5)
    with pytest.raises(ConfigurationError, match="max_delay must be a delay of 300 seconds"):
        reindex.using(debounce=Debounce(5, max_delay=60)).using(debounce=300)
    job(kind="debounce.parent")(lambda ctx: ctx.spawn("child", reindex, {"pk": 1})).enqueue()
    assert "debounce=None" in str(drain().failures[0].error)
    assert count() == 1
