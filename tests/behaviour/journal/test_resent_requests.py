"""A request that is resent to a new journal owner gets the same response and is not applied twice."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest

from django_belay.contract.actions import Cancel, Erase, Freeze
from django_belay.contract.envelope import MAX_JOURNAL_RESULT_BYTES
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.outcome import Cancelled, Failed, Retried, Snoozed, Succeeded
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import Ack, JobFilter, NewStep
from django_belay.storage.journal.rpc import codec
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.journal.resent_requests_helpers import ReplaceableOwner, snapshot
from tests.behaviour.operations import ack_job, add, add_running, claim, make_ack, make_awaiting


@pytest.fixture
def owner(own_journal: Callable[[], JournalStore]) -> Iterator[ReplaceableOwner]:
    owner = ReplaceableOwner(own_journal)
    yield owner
    owner.store.close()


def test_job_continues_before_its_worker_has_reached_the_new_owner(
    owner: ReplaceableOwner, clock: SimClock
) -> None:
    """Atomic steps and isolated jobs use other connections than the one that registers the leases."""
    [job] = add_running(owner.store, clock)
    owner.take_over([])
    store, lease, now = owner.store, Lease.from_job(job), clock.now()
    assert store.get_run_status(job.id).is_held_by(lease)
    assert store.put_step(job.id, NewStep(name="s", value=b"7"), now=now).status.is_held_by(lease)
    assert store.put_state(lease, 1, now=now)
    assert store.clear_signal_in_run(lease, "scope", "name", now=now) is False


def test_released_run_stays_stopped_under_a_new_owner(owner: ReplaceableOwner, clock: SimClock) -> None:
    [job] = add_running(owner.store, clock, queue="default")
    lease = Lease.from_job(job)
    owner.store.release([lease], now=clock.now())
    [again] = claim(owner.store, clock)
    assert again.attempt == job.attempt
    owner.take_over([])
    assert not owner.store.get_run_status(job.id).is_held_by(lease)
    assert not owner.store.put_state(lease, 1, now=clock.now())


#: Requests that change extended jobs or tables. Each is built from a running job, a waiting job and a clock.
REQUESTS: dict[str, Callable[[Job, Job, SimClock], tuple[str, tuple[Any, ...], dict[str, Any]]]] = {
    "an event": lambda run, _, clock: ("append_event", (run.id, {"n": 1}), {"now": clock.now()}),
    "a step with a cost": lambda run, _, clock: (
        "put_step", (run.id, NewStep(name="s", value=b"7", tokens=5)), {"now": clock.now()},
    ),
    "a debit": lambda *args: (
        "debit_counters", ([("queue:q", 60, 3)],), {"now": args[2].now()},
    ),
    "a signal": lambda _, waiting, clock: (
        "put_signal", (f"job:{waiting.id}", "go", 1), {"to_job": True, "now": clock.now()},
    ),
    "jobs": lambda *args: (
        "insert_marked",
        ([NewJob(kind="core"), NewJob(kind="more", priority=1), NewJob(kind="held", unique_key="k", unique_mode="always")],
         [1, 2**64 - 1, 3]),
        {"now": args[2].now()},
    ),
    "an ack": lambda run, _, clock: ("ack", (make_ack(run, Succeeded(b"1")),), {"now": clock.now()}),
    "a follow-up": lambda run, _, clock: (
        "ack", (make_ack(run, Succeeded(), NewJob(kind="next")),), {"now": clock.now()},
    ),
    "an ack group": lambda run, waiting, clock: (
        "ack_group", ([make_ack(run), Ack(lease=Lease(job_id=waiting.id, attempt=1, leased_by="w"), outcome=Succeeded())],),
        {"now": clock.now()},
    ),
    "a release": lambda run, _, clock: ("release", ([Lease.from_job(run)],), {"now": clock.now()}),
    "a cancellation": lambda _, waiting, clock: (
        "control", (Cancel(reason="enough"), [waiting.id]), {"now": clock.now()},
    ),
    "a frozen job": lambda _, waiting, clock: ("control", (Freeze(), [waiting.id]), {"now": clock.now()}),
    "an erased payload": lambda _, waiting, clock: ("control", (Erase(), [waiting.id]), {"now": clock.now()}),
    "a paused queue": lambda *args: ("pause_queue", ("q",), {"now": args[2].now()}),
    "a deleted queue": lambda *_: ("delete_queue", ("there",), {}),
}  # fmt: skip


@pytest.mark.parametrize("case", REQUESTS)
def test_resent_request_is_not_applied_twice(owner: ReplaceableOwner, clock: SimClock, case: str) -> None:
    run, parked = add_running(
        owner.store, clock, 2, meta={"extended": True}, unique_key=None, budget_tokens=100
    )
    ack_job(owner.store, clock, parked, make_awaiting(parked))
    owner.store.put_queue("there", {"limit": 3}, now=clock.now())
    clock.advance(1)
    name, args, kwargs = REQUESTS[case](run, parked, clock)
    expected = owner.send(4, name, *args, **kwargs)
    before = snapshot(owner.store)
    owner.take_over([Lease.from_job(run)])
    assert owner.send(4, name, *args, is_resent=True, **kwargs) == expected
    owner.take_over([Lease.from_job(run)])
    assert snapshot(owner.store) == before


def test_resent_insert_adds_only_the_missing_jobs(owner: ReplaceableOwner, clock: SimClock) -> None:
    """Each core job has its own record, so a crash can leave an insert partially applied."""
    jobs = [NewJob(kind="first"), NewJob(kind="second")]
    owner.send(1, "insert_marked", jobs[:1], [7], now=clock.now())
    owner.take_over([])
    response = json.loads(owner.send(1, "insert_marked", jobs, [7, 8], is_resent=True, now=clock.now())[4:])
    stored = {job.id: job.kind for job in owner.store.list_jobs(JobFilter(), limit=9)}
    assert list(stored.values()) == ["second", "first"]
    assert [job_id for job_id, *_ in response[2]] == sorted(stored)


@pytest.mark.parametrize(
    "outcome",
    [
        Succeeded(b'"x"'),
        Cancelled(reason="no more"),
        lambda clock: Retried(error={"error": "E"}, ready_at=clock.now()),
        lambda clock: Snoozed(until=clock.now()),
        Failed(error={"error": "E"}),
    ],
    ids=["succeeded", "cancelled", "retried", "snoozed", "failed"],
)
def test_resent_ack_of_a_core_job_is_recognized(
    owner: ReplaceableOwner, clock: SimClock, outcome: Any
) -> None:
    [run] = add_running(owner.store, clock)
    ack = make_ack(run, outcome(clock) if callable(outcome) else outcome)
    expected = owner.send(1, "ack", ack, now=clock.now())
    owner.take_over([])
    assert owner.send(1, "ack", ack, is_resent=True, now=clock.now()) == expected


def test_resent_cancel_of_a_core_job_is_recognized(owner: ReplaceableOwner, clock: SimClock) -> None:
    [job_id] = add(owner.store, clock)
    expected = owner.send(1, "control", Cancel(reason="cancelled"), [job_id], now=clock.now())
    owner.take_over([])
    again = owner.send(1, "control", Cancel(reason="cancelled"), [job_id], is_resent=True, now=clock.now())
    assert again == expected
    assert b"state is cancelled" in owner.send(
        2, "control", Cancel(reason="cancelled"), [job_id], now=clock.now()
    )


def test_resent_ack_of_an_earlier_attempt_is_stale(owner: ReplaceableOwner, clock: SimClock) -> None:
    [run] = add_running(owner.store, clock)
    ack_job(owner.store, clock, run, Retried(error={"error": "E"}, ready_at=clock.now()))
    [again] = claim(owner.store, clock, queue="running")
    ack_job(owner.store, clock, again)
    owner.take_over([])
    response = owner.send(1, "ack", make_ack(run), is_resent=True, now=clock.now())
    assert b"Stale" in response


def test_response_to_another_request_is_not_reused(owner: ReplaceableOwner, clock: SimClock) -> None:
    [run] = add_running(owner.store, clock)
    owner.send(1, "append_event", run.id, "a", now=clock.now())
    owner.take_over([Lease.from_job(run)])
    owner.send(2, "append_event", run.id, "b", is_resent=True, now=clock.now())
    assert [event.payload for event in owner.store.list_events(run.id)] == ["a", "b"]


def test_ack_of_a_core_job_stores_no_response(owner: ReplaceableOwner, clock: SimClock) -> None:
    [run] = add_running(owner.store, clock)
    owner.send(1, "ack", make_ack(run), now=clock.now())
    assert not owner.store.memory.table(responses.TABLE)


def test_responses_of_idle_clients_expire(owner: ReplaceableOwner, clock: SimClock) -> None:
    [old, new] = add(owner.store, clock, 2)
    owner.send(1, "append_event", old, 1, now=clock.now())
    clock.advance(responses.IDLE_MS / 1000)
    owner.send(2, "append_event", new, 2, now=clock.now())
    clock.advance(1)
    assert responses.find_expired_keys(owner.store.memory.table(responses.TABLE), now_ms=_ms(clock)) == []
    clock.advance(responses.IDLE_MS / 1000)
    assert len(responses.find_expired_keys(owner.store.memory.table(responses.TABLE), now_ms=_ms(clock))) == 1


def _ms(clock: SimClock) -> int:
    return codec.build_codec(type(clock.now()), where="test").to_json(clock.now()) // 1000


@pytest.mark.parametrize("options", [{}, {"priority": 1}], ids=["core", "extended"])
@pytest.mark.parametrize("name", ["insert_marked", "insert_reserved"])
def test_resent_insert_does_not_recreate_a_pruned_job(
    owner: ReplaceableOwner, clock: SimClock, name: str, options: dict[str, Any]
) -> None:
    now = clock.now()
    own_ids = [7] if name == "insert_marked" else owner.store.reserve_ids(1, now=now)
    jobs = [NewJob(kind="k", **options)]
    owner.send(1, name, jobs, own_ids, now=now)
    [run] = claim(owner.store, clock)
    ack_job(owner.store, clock, run)
    owner.take_over([])
    clock.advance(1)
    assert owner.store.prune_jobs(RetentionPolicy({"succeeded": timedelta(0)}), now=clock.now()) == 1
    response = json.loads(owner.send(1, name, jobs, own_ids, is_resent=True, now=now)[4:])
    assert response == [1, 0, [[run.id, "succeeded", False]]]
    assert claim(owner.store, clock) == []


def test_resent_insert_keeps_duplicates_of_a_finished_job(owner: ReplaceableOwner, clock: SimClock) -> None:
    jobs = [NewJob(kind="k", unique_key="one", unique_mode="incomplete")] * 2
    now = clock.now()
    owner.send(1, "insert_marked", jobs, [7, 8], now=now)
    [run] = claim(owner.store, clock)
    ack_job(owner.store, clock, run)
    owner.take_over([])
    response = json.loads(owner.send(1, "insert_marked", jobs, [7, 8], is_resent=True, now=now)[4:])
    assert response == [1, 0, [[run.id, "succeeded", False], [run.id, "succeeded", True]]]


def test_resent_ack_group_returns_a_result_per_ack(owner: ReplaceableOwner, clock: SimClock) -> None:
    """If one ack in a group is rejected, the others are written separately, with stored responses."""
    first, large, member = add_running(owner.store, clock, 3, meta={"extended": True}, workflow_id=None)
    acks = [
        make_ack(first),
        make_ack(large, Succeeded(b" " * (MAX_JOURNAL_RESULT_BYTES + 1))),
        make_ack(member, Succeeded(), NewJob(kind="next")),
    ]
    owner.send(1, "ack_group", acks, now=clock.now())
    owner.take_over([])
    clock.advance(60)
    owner.store.reclaim_expired(now=clock.now(), backoff=lambda attempt: timedelta(0))  # Reclaims `large`.
    response = json.loads(owner.send(1, "ack_group", acks, is_resent=True, now=clock.now())[4:])
    expected = [
        ["Applied", [first.id, "succeeded"]],
        ["Stale", [large.id]],
        ["Applied", [member.id, "succeeded"]],
    ]
    assert response == [1, 0, expected]


def test_successes_of_members_and_children_share_a_record_and_are_recognized(
    owner: ReplaceableOwner, clock: SimClock
) -> None:
    store = owner.store
    [parent] = add_running(store, clock)
    ack_job(store, clock, parent, make_awaiting(parent, "$children"))
    jobs = [add_running(store, clock, workflow_id="w", wf_name=name, parent_id=parent.id)[0] for name in "ab"]
    [held] = add(store, clock, state="held", workflow_id="w", wf_name="c", wf_deps=("a", "b"))
    commits: list[set[int]] = []
    store.memory.observers.append(lambda _sequence, rows, _tables: commits.append(set(rows)))
    acks = [make_ack(job) for job in jobs]

    expected = owner.send(1, "ack_group", acks, now=clock.now())

    assert commits == [{parent.id, jobs[0].id, jobs[1].id, held}]
    owner.take_over([])
    assert owner.send(1, "ack_group", acks, is_resent=True, now=clock.now()) == expected
    assert [owner.store.get_job(job_id).state for job_id in (parent.id, held)] == ["ready", "ready"]
