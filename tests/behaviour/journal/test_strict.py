"""The journal's ``strict`` profile, which writes only standard Store-v2 records."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from django_belay.contract.actions import Cancel, Dismiss, Erase, Freeze, Move, Reschedule, Retry
from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Cancelled, Failed, Retried, Snoozed, Succeeded
from django_belay.engine.clock import SystemClock
from django_belay.exceptions import Fail, NotSupportedByProfile, Snooze
from django_belay.storage.base import Ack, Applied, CronRow, NewStep
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.store.memory import Profile
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from soak import reference_codec
from tests.behaviour.operations import (
    LEASE_TTL,
    ack_job,
    add,
    add_running,
    claim,
    claim_one,
    get_states,
    make_ack,
    make_awaiting,
)
from tests.behaviour.supervised import Supervised, eventually
from tests.behaviour.workbench import Workbench

#: The (type, schema) pairs of event and result records, the only ones that jobs write in this profile.
CORE = {(8, 1), (10, 2)}


class Strict:
    """A store that uses the strict profile and can be reopened."""

    def __init__(self, root: Path, clock: SimClock) -> None:
        self.root = root
        self.clock = clock
        create_store(
            str(root), now_ms=0, retention=Retention(), durability="write", validated_filesystem=True
        )
        self.store = self._open()

    def _open(self, profile: Profile = "strict") -> JournalStore:
        options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
        return JournalStore(open_journal(str(self.root), options), now=self.clock.now(), profile=profile)

    def reopen(self, profile: Profile = "strict") -> JournalStore:
        """Close the store and load it from disk again."""
        self.store.close()
        self.store = self._open(profile)
        return self.store

    def pairs(self) -> set[tuple[int, int]]:
        """Return the (type, schema) pairs that the reference reader finds in the store."""
        return reference_codec.read_record_types(self.root)


@pytest.fixture
def strict(tmp_path: Path, clock: SimClock) -> Iterator[Strict]:
    strict = Strict(tmp_path / "store", clock)
    yield strict
    strict.store.close()


def snapshot(store: JournalStore, job_id: int) -> tuple[Any, ...]:
    """Return the job fields that must survive reopening the store."""
    job = store.get_job(job_id)
    return (job.state, job.attempt, job.ready_at, job.errors, job.result, job.started_at, job.finished_at)


def test_input_is_stored_without_its_order_and_zones(strict: Strict, clock: SimClock) -> None:
    [job] = add_running(strict.store, clock, input={"n": 1}, meta={"$order": "[]", "$zones": {}})
    assert (job.input, job.meta) == ({"n": 1}, {})


def test_result_is_stored(strict: Strict, clock: SimClock) -> None:
    store = strict.store
    [job] = add_running(store, clock, input={"n": 1})
    clock.advance(1)
    ack_job(store, clock, job, Succeeded(b'{"sum":3}'))

    stored = strict.reopen().get_job(job.id)

    assert (stored.state, stored.result, stored.finished_at) == ("succeeded", b'{"sum":3}', clock.now())
    assert strict.pairs() == CORE


def test_failed_attempt_stores_an_error_code_and_uses_the_stored_retry_policy(
    strict: Strict, clock: SimClock
) -> None:
    store = strict.store
    [job] = add_running(store, clock, max_attempts=2)
    error = {"error": "boom", "type": "ValueError", "attempt": 1}
    ack_job(store, clock, job, Retried(ready_at=clock.now() + timedelta(hours=3), error=error))

    before = snapshot(store, job.id)
    assert before[:4] == (
        "ready",
        1,
        clock.now() + timedelta(seconds=1.25),
        [{"error": "failure", "attempt": 1}],
    )
    assert snapshot(strict.reopen(), job.id) == before
    clock.advance(2)
    again = claim_one(strict.store, clock, queue="running")
    assert again.attempt == 2
    ack_job(
        strict.store, clock, again, Failed(error={"error": "boom", "type": "django_belay.exceptions.Timeout"})
    )
    stored = strict.reopen().get_job(job.id)
    assert (stored.state, stored.attempt, stored.errors) == (
        "failed",
        2,
        [{"error": "timeout", "attempt": 2}],
    )
    assert strict.pairs() == {(8, 1)}


def test_failure_with_attempts_left_is_stored_as_a_cancellation(strict: Strict, clock: SimClock) -> None:
    [job] = add_running(strict.store, clock, max_attempts=2)
    assert ack_job(strict.store, clock, job, Failed(error={"error": "boom"})) == Applied(job.id, "cancelled")
    before = snapshot(strict.store, job.id)
    assert before[:2] == ("cancelled", 1)
    assert snapshot(strict.reopen(), job.id)[:2] == before[:2]
    assert strict.store.get_job(job.id).errors == before[3]
    assert strict.pairs() == {(8, 1)}


def _raise(error: BaseException) -> None:
    raise error


#: Each way to end that the profile can't store as it is: the job's code, its options and its row.
EARLY_ENDINGS: dict[str, tuple[Callable[[Any], object], dict[str, Any], dict[str, Any]]] = {
    "Fail": (lambda ctx: _raise(Fail("declined")), {}, {}),
    "ctx.fail()": (lambda ctx: ctx.fail("declined"), {}, {}),
    "on_failure": (lambda ctx: ctx.fail("declined"), {"on_failure": "handler"}, {}),
    "retry_on": (lambda ctx: _raise(KeyError()), {"retry_on": (OSError,)}, {}),
    "snooze": (lambda ctx: _raise(Snooze(ctx.job.inserted_at + timedelta(days=1))), {}, {}),
    "unstorable result": (lambda ctx: 2**64, {}, {}),
    "invalid input": (lambda ctx: None, {}, {"input": {"$enc": "x"}}),
    "unknown argument": (lambda ctx: None, {}, {"input": {"new": 1}}),
    "unknown kind": (lambda ctx: None, {}, {"kind": "unknown"}),
}


@pytest.mark.parametrize(("max_attempts", "state"), [(3, "cancelled"), (1, "failed")])
@pytest.mark.parametrize("ending", EARLY_ENDINGS)
def test_worker_ends_a_job_that_gives_up_in_its_first_attempt(
    strict: Strict, ending: str, max_attempts: int, state: str
) -> None:
    function, options, fields = EARLY_ENDINGS[ending]
    clock: Any = SystemClock()
    bench = Workbench(strict.store, clock, busy_poll_s=0.01, idle_poll_s=0.05, job_logs=False)
    bench.define(function, **options)
    bench.define(lambda job_id: None, "handler")
    job_id = bench.add(max_attempts=max_attempts, **fields)
    worker = Supervised(bench)
    worker.start()
    try:
        eventually(lambda: strict.store.get_job(job_id).finished_at)
    finally:
        worker.stop()
    assert snapshot(strict.reopen(), job_id)[:2] == (state, 1)
    assert strict.pairs() == {(8, 1)}


def test_expired_lease_consumes_an_attempt(strict: Strict, clock: SimClock) -> None:
    store = strict.store
    [job] = add_running(store, clock, max_attempts=2)
    for attempt, state in ((1, "ready"), (2, "failed")):
        clock.advance(LEASE_TTL * 2)
        [reclaimed] = store.reclaim_expired(
            now=clock.now(), backoff=lambda attempt: timedelta(seconds=attempt)
        )
        assert reclaimed.state == state
        store = strict.reopen()
        assert store.get_job(job.id).errors == [{"error": "lease_expired", "attempt": attempt}]
        clock.advance(5)
        claim(store, clock, queue="running")
    assert strict.pairs() == {(8, 1)}


def test_running_job_survives_a_change_of_owner(strict: Strict, clock: SimClock) -> None:
    [job] = add_running(strict.store, clock)
    store = strict.reopen()
    assert store.get_job(job.id).state == "running"
    store.adopt_leases([Lease.from_job(job)])
    ack_job(store, clock, job)
    assert get_states(store, [job.id]) == ["succeeded"]


def test_release_does_not_consume_an_attempt(strict: Strict, clock: SimClock) -> None:
    [job] = add_running(strict.store, clock, max_attempts=1)
    strict.store.release([Lease.from_job(job)], now=clock.now())
    before = snapshot(strict.store, job.id)
    assert before[:2] == ("ready", 0)
    assert snapshot(strict.reopen(), job.id) == before
    clock.advance(2)
    assert claim_one(strict.store, clock, queue="running").attempt == 1
    assert strict.pairs() == {(8, 1)}


def test_cancel_finishes_waiting_and_running_jobs_immediately(strict: Strict, clock: SimClock) -> None:
    store = strict.store
    [waiting] = add(store, clock)
    [job, self_cancelled] = add_running(store, clock, 2)

    [result] = store.control(Cancel(reason="an operator"), [job.id], now=clock.now())
    store.control(Cancel(reason="an operator"), [waiting], now=clock.now())
    ack_job(store, clock, self_cancelled, Cancelled(reason="mine"))

    assert (result.state, result.requested) == ("cancelled", False)
    assert ack_job(store, clock, job).__class__.__name__ == "Stale"
    ids = [waiting, job.id, self_cancelled.id]
    assert get_states(strict.reopen(), ids) == ["cancelled"] * 3
    assert strict.pairs() == {(8, 1)}


def test_manual_retry_resets_the_attempt_count(strict: Strict, clock: SimClock) -> None:
    [job] = add_running(strict.store, clock, max_attempts=1)
    ack_job(strict.store, clock, job, Failed(error={"error": "boom"}))
    assert strict.store.control(Retry(), [job.id], now=clock.now())[0].state == "ready"
    before = snapshot(strict.store, job.id)
    assert snapshot(strict.reopen(), job.id) == before
    ack_job(strict.store, clock, claim_one(strict.store, clock, queue="running"))
    assert snapshot(strict.reopen(), job.id)[:2] == ("succeeded", 1)
    assert strict.pairs() == {(8, 1)}


def test_pending_retry_can_be_run_immediately(strict: Strict, clock: SimClock) -> None:
    [job] = add_running(strict.store, clock)
    ack_job(strict.store, clock, job, Retried(ready_at=clock.now(), error={"error": "boom"}))
    strict.store.control(Reschedule(ready_at=clock.now()), [job.id], now=clock.now())
    assert claim_one(strict.store, clock, queue="running").attempt == 2
    assert strict.pairs() == {(8, 1)}


UNSUPPORTED_OPTIONS: dict[str, dict[str, Any]] = {
    "priorities": {"priority": 1},
    "job metadata": {"meta": {"a": 1}},
    "the retention option": {"meta": {"$retention": {"failed": 60}}},
    "partition keys": {"partition_key": "p"},
    "unique keys": {"unique_key": "u", "unique_mode": "always"},
    "workflows": {"workflow_id": "w", "wf_name": "a"},
    "child jobs": {"parent_id": 7},
    "budgets": {"budget_tokens": 7},
    "must be valid in Store-v2": {"kind": "k" * 300},
}


@pytest.mark.parametrize("feature", UNSUPPORTED_OPTIONS)
def test_unsupported_job_option_is_rejected(strict: Strict, clock: SimClock, feature: str) -> None:
    jobs = [NewJob(kind="k"), NewJob(**{"kind": "k", **UNSUPPORTED_OPTIONS[feature]})]
    with pytest.raises(NotSupportedByProfile, match=feature):
        strict.store.insert_jobs(jobs, now=clock.now())
    assert strict.pairs() == set()
    assert claim(strict.reopen(), clock) == []


Operation = Callable[[JournalStore, SimClock, Lease], object]
UNSUPPORTED_OPERATIONS: dict[str, Operation] = {
    "steps": lambda store, clock, lease: store.put_step(
        lease.job_id, NewStep(name="a", value=b"1"), now=clock.now()
    ),
    "events": lambda store, clock, lease: store.append_event(lease.job_id, {}, now=clock.now()),
    "signals": lambda store, clock, lease: store.put_signal("room", "go", {}, now=clock.now()),
    "rate limits": lambda store, clock, lease: store.debit_counters([("b", 60, 1)], now=clock.now()),
    "configuring or pausing queues": lambda store, clock, lease: store.pause_queue("q", now=clock.now()),
    "schedules": lambda store, clock, lease: store.put_cron(
        CronRow(name="c", expression="* * * * *", kind="k", input={}, opts={}), now=clock.now()
    ),
    "snoozing a job": lambda store, clock, lease: store.ack(
        Ack(lease=lease, outcome=Snoozed(until=clock.now() + timedelta(hours=1))), now=clock.now()
    ),
    "waiting for a signal": lambda store, clock, lease: store.ack(
        Ack(lease=lease, outcome=make_awaiting(store.get_job(lease.job_id))), now=clock.now()
    ),
    "results that are too large": lambda store, clock, lease: store.ack(
        Ack(lease=lease, outcome=Succeeded(b"\x83a\x07")), now=clock.now()
    ),
    "moving a job": lambda store, clock, lease: store.control(
        Move(queue="elsewhere"), [add(store, clock)[0]], now=clock.now()
    ),
    "rescheduling a job": lambda store, clock, lease: store.control(
        Reschedule(ready_at=clock.now() + LEASE_TTL), [add(store, clock)[0]], now=clock.now()
    ),
    "freezing a job": lambda store, clock, lease: store.control(
        Freeze(), [add(store, clock)[0]], now=clock.now()
    ),
}


@pytest.mark.parametrize("feature", UNSUPPORTED_OPERATIONS)
def test_unsupported_operation_is_rejected_and_changes_nothing(
    strict: Strict, clock: SimClock, feature: str
) -> None:
    [job] = add_running(strict.store, clock)
    before = snapshot(strict.store, job.id)
    with pytest.raises(NotSupportedByProfile, match=feature):
        UNSUPPORTED_OPERATIONS[feature](strict.store, clock, Lease.from_job(job))
    assert snapshot(strict.store, job.id) == before
    assert snapshot(strict.reopen(), job.id)[0] == "running"
    assert strict.pairs() == {(8, 1)}


def test_cancelled_job_cannot_be_retried(strict: Strict, clock: SimClock) -> None:
    [job_id] = add(strict.store, clock)
    strict.store.control(Cancel(reason=""), [job_id], now=clock.now())
    with pytest.raises(NotSupportedByProfile, match="retrying a cancelled job"):
        strict.store.control(Retry(), [job_id], now=clock.now())


def test_failed_job_cannot_be_dismissed_or_erased(strict: Strict, clock: SimClock) -> None:
    [job] = add_running(strict.store, clock, max_attempts=1)
    ack_job(strict.store, clock, job, Failed(error={"error": "no"}))
    for action, feature in ((Dismiss(), "dismissing a job"), (Erase(), "erasing a payload")):
        with pytest.raises(NotSupportedByProfile, match=feature):
            strict.store.control(action, [job.id], now=clock.now())


def test_extended_job_is_read_only(strict: Strict, clock: SimClock) -> None:
    store = strict.reopen("belay")
    [extended, core] = [*add(store, clock, priority=-1), *add(store, clock)]
    store = strict.reopen()
    assert store.get_job(extended).priority == -1
    with pytest.raises(NotSupportedByProfile, match="uses features of the 'belay' profile"):
        store.control(Cancel(reason=""), [extended], now=clock.now())
    store.control(Cancel(reason=""), [core], now=clock.now())
    assert get_states(store, [extended, core]) == ["ready", "cancelled"]


def test_default_profile_writes_standard_records_for_core_jobs(tmp_path: Path, clock: SimClock) -> None:
    root = tmp_path / "store"
    create_store(str(root), now_ms=0, retention=Retention(), durability="write", validated_filesystem=True)
    options = JournalOptions(durability="write", validated_filesystem=True, writer="inline")
    with open_journal(str(root), options) as journal:
        store = JournalStore(journal, now=clock.now())
        for job in add_running(store, clock, 3):
            store.ack(make_ack(job, Succeeded(b"[1]")), now=clock.now())
        add(store, clock, ready_at=clock.now() + LEASE_TTL)
        [cancelled] = add(store, clock)
        store.control(Cancel(reason="cancelled"), [cancelled], now=clock.now())
    assert reference_codec.read_record_types(root) == CORE


def test_claim_skips_extended_jobs(strict: Strict, clock: SimClock, caplog: pytest.LogCaptureFixture) -> None:
    store = strict.reopen("belay")
    [extended, core] = [*add(store, clock, priority=-1), *add(store, clock)]
    store = strict.reopen()
    assert [job.id for _ in range(2) for job in claim(store, clock)] == [core]
    assert caplog.text.count("can only run when the journal uses the 'belay' profile") == 1
    assert [job.id for job in claim(strict.reopen("belay"), clock)] == [extended]
