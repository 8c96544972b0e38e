"""Releasing or cancelling workflow members when their dependencies finish (§8.3)."""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Cancel
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Cancelled, Failed, Outcome, Retried, Snoozed, Succeeded
from django_belay.storage.base import Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import ack_job, add, claim, claim_one, get_states, make_ack

FAILED = Failed(error={"error": "no"})


def add_workflow(
    store: Storage, clock: SimClock, *, workflow: str = "w", **members: str | tuple[str, ...]
) -> dict[str, int]:
    """Insert a workflow and return its job IDs by member name.

    Each keyword maps a member to its dependencies. ``!failed`` and ``!cancelled`` name outcomes to ignore.
    """
    jobs = []
    for name, spec in members.items():
        parts = spec.split() if isinstance(spec, str) else spec
        deps = tuple(part for part in parts if not part.startswith("!"))
        ignore = tuple(part[1:] for part in parts if part.startswith("!"))
        jobs.append(
            NewJob(
                kind="k", workflow_id=workflow, wf_name=name, wf_deps=deps, wf_ignore=ignore,
                state="held" if deps else "ready",
            )
        )  # fmt: skip
    inserted = store.insert_jobs(jobs, now=clock.now())
    return {name: result.job_id for name, result in zip(members, inserted, strict=True)}


def finish(store: Storage, clock: SimClock, outcomes: dict[str, Outcome]) -> None:
    """Claim all ready jobs and ack the members named in ``outcomes``."""
    jobs = {str(job.wf_name): job for job in claim(store, clock)}
    store.ack_group([make_ack(jobs[name], outcome) for name, outcome in outcomes.items()], now=clock.now())


def member_states(store: Storage, ids: dict[str, int]) -> dict[str, str]:
    return {name: store.get_job(job_id).state for name, job_id in ids.items()}


def test_member_is_released_when_all_dependencies_succeed(store: Storage, clock: SimClock) -> None:
    ids = add_workflow(store, clock, a="", b="", c="a b")
    inserted_at = clock.now()
    clock.advance(1)
    finish(store, clock, {"a": Succeeded()})
    assert member_states(store, ids)["c"] == "held"
    clock.advance(31)
    store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))
    finish(store, clock, {"b": Succeeded()})
    assert member_states(store, ids)["c"] == "ready"
    assert store.get_job(ids["c"]).ready_at == inserted_at


@pytest.mark.parametrize("outcome", [FAILED, Cancelled(reason="enough")], ids=["failed", "cancelled"])
def test_failure_cancels_dependents_transitively(store: Storage, clock: SimClock, outcome: Outcome) -> None:
    ids = add_workflow(store, clock, a="", b="a", c="b", d="c !cancelled", e="b !failed", f="")
    finish(store, clock, {"a": outcome})
    assert {name: member_states(store, ids)[name] for name in "bcde"} == {
        "b": "cancelled", "c": "cancelled", "d": "ready", "e": "cancelled",
    }  # fmt: skip
    doomed = store.get_job(ids["c"])
    assert (doomed.finished_at, doomed.errors) == (clock.now(), [{"reason": "dependency_failed"}])


def test_ignored_failure_releases_dependent(store: Storage, clock: SimClock) -> None:
    ids = add_workflow(store, clock, a="", b="a !failed")
    finish(store, clock, {"a": FAILED})
    assert member_states(store, ids)["b"] == "ready"


@pytest.mark.parametrize(
    "outcome", [Snoozed(until=SimClock().now()), Retried(ready_at=SimClock().now(), error={})]
)
def test_non_terminal_outcome_leaves_dependents_held(
    store: Storage, clock: SimClock, outcome: Outcome
) -> None:
    ids = add_workflow(store, clock, a="", b="a")
    finish(store, clock, {"a": outcome})
    assert member_states(store, ids) == {"a": "ready", "b": "held"}


def test_members_acked_as_group_are_settled_together(store: Storage, clock: SimClock) -> None:
    ids = add_workflow(store, clock, a="", b="", c="a b", d="a", e="c")
    finish(store, clock, {"a": Succeeded(), "b": FAILED})
    assert member_states(store, ids) == {
        "a": "succeeded", "b": "failed", "c": "cancelled", "d": "ready", "e": "cancelled",
    }  # fmt: skip


def test_stale_ack_does_not_release_dependents(store: Storage, clock: SimClock) -> None:
    ids = add_workflow(store, clock, a="", b="", c="a b")
    jobs = {job.wf_name: job for job in claim(store, clock)}
    ack_job(store, clock, jobs["b"], Snoozed(until=clock.now()))
    store.ack_group([make_ack(jobs["a"]), make_ack(jobs["b"])], now=clock.now())
    assert member_states(store, ids) == {"a": "succeeded", "b": "ready", "c": "held"}


def test_missing_dependency_leaves_member_held(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    ids = add_workflow(store, clock, a="", b="a gone")
    finish(store, clock, {"a": Succeeded()})
    assert member_states(store, ids)["b"] == "held"
    assert store.resettle_workflows(now=clock.now()) == 0
    assert member_states(store, ids)["b"] == "held"


def test_last_of_many_dependencies_releases_member(store: Storage, clock: SimClock) -> None:
    names = [f"n{number}" for number in range(100)]
    ids = add_workflow(store, clock, **dict.fromkeys(names, ""), last=tuple(names))
    jobs = claim(store, clock)
    for start in range(0, 100, 25):
        assert member_states(store, {"last": ids["last"]}) == {"last": "held"}
        store.ack_group([make_ack(job) for job in jobs[start : start + 25]], now=clock.now())
    assert member_states(store, {"last": ids["last"]}) == {"last": "ready"}


def test_one_failure_among_many_dependencies_cancels_member(store: Storage, clock: SimClock) -> None:
    names = [f"n{number}" for number in range(100)]
    ids = add_workflow(store, clock, **dict.fromkeys(names, ""), last=tuple(names))
    ack_job(store, clock, claim(store, clock)[50], FAILED)
    assert store.get_job(ids["last"]).state == "cancelled"


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.merge
def test_acks_settle_random_workflow_completely(store: Storage, clock: SimClock, seed: int) -> None:
    """Compare with the sweeper, which reads the whole workflow instead of only the affected members."""
    rng = random.Random(seed)
    names = [f"m{number}" for number in range(40)]
    members = {}
    for number, name in enumerate(names):
        dep_count = rng.randint(0, 3) if rng.random() < 0.8 else rng.randint(0, 40)
        deps = rng.sample(names[:number], min(dep_count, number))
        members[name] = (*deps, *rng.sample(["!failed", "!cancelled"], rng.choice((0, 0, 1, 2))))
    ids = add_workflow(store, clock, **members)
    while jobs := claim(store, clock):
        rng.shuffle(jobs)
        while jobs:
            group = [jobs.pop() for _ in range(min(len(jobs), rng.randint(1, 5)))]
            outcomes = [rng.choice((Succeeded(), Succeeded(), FAILED)) for _ in group]
            store.ack_group([make_ack(*pair) for pair in zip(group, outcomes, strict=True)], now=clock.now())
            assert store.resettle_workflows(now=clock.now()) == 0
    assert set(member_states(store, ids).values()) <= {"succeeded", "failed", "cancelled"}


def test_failure_cancels_long_chain(store: Storage, clock: SimClock) -> None:
    names = [f"n{number}" for number in range(20)]
    ids = add_workflow(
        store, clock, **{name: names[max(n - 1, 0) : n] for n, name in enumerate(names)}, x="n19 !cancelled"
    )
    finish(store, clock, {"n0": FAILED})
    assert member_states(store, ids) == {**dict.fromkeys(names, "cancelled"), "n0": "failed", "x": "ready"}


def test_member_names_are_scoped_to_workflow(store: Storage, clock: SimClock) -> None:
    ids = add_workflow(store, clock, workflow="one", a="", b="a")
    others = add_workflow(store, clock, workflow="two", a="", b="a")
    job = next(job for job in claim(store, clock) if job.workflow_id == "one")
    ack_job(store, clock, job)
    assert (member_states(store, ids)["b"], member_states(store, others)["b"]) == ("ready", "held")


def test_nested_dependency_arrays_and_long_names(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    long = "n" * 100_000
    ids = add_workflow(store, clock, a="", x="", b="a", c="a")
    connection.execute("UPDATE belay_jobs SET wf_deps = '{{a,a},{a,a}}' WHERE id = %s", [ids["b"]])
    connection.execute("UPDATE belay_jobs SET wf_name = %s WHERE id = %s", [long, ids["x"]])
    connection.execute("UPDATE belay_jobs SET wf_deps = ARRAY['a', %s] WHERE id = %s", [long, ids["c"]])
    jobs = {job.id: job for job in claim(store, clock)}
    ack_job(store, clock, jobs[ids["a"]])
    assert [member_states(store, ids)[name] for name in "bc"] == ["ready", "held"]
    ack_job(store, clock, jobs[ids["x"]])
    assert member_states(store, ids)["c"] == "ready"


def test_newest_member_with_duplicate_name_is_used(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    ids = add_workflow(store, clock, a="", other="", b="a")
    connection.execute("UPDATE belay_jobs SET wf_name = 'a' WHERE id = %s", [ids["other"]])
    older, newer = claim(store, clock)
    ack_job(store, clock, newer)
    assert member_states(store, ids)["b"] == "ready"
    ack_job(store, clock, older, FAILED)
    assert member_states(store, ids)["b"] == "ready"


def test_unnamed_member_does_not_block_settlement(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    ids = add_workflow(store, clock, a="", b="a", x="")
    connection.execute("UPDATE belay_jobs SET wf_name = NULL WHERE id = %s", (ids["x"],))
    jobs = {job.id: job for job in claim(store, clock)}
    store.ack_group([make_ack(jobs[ids["x"]]), make_ack(jobs[ids["a"]])], now=clock.now())
    assert member_states(store, ids) == {"a": "succeeded", "b": "ready", "x": "succeeded"}


def test_member_cancelled_by_dependency_signals_parent(store: Storage, clock: SimClock) -> None:
    ids = add_workflow(store, clock, a="")
    [child] = store.insert_jobs(
        [NewJob(kind="k", workflow_id="w", wf_name="b", wf_deps=("a",), state="held", parent_id=777)],
        now=clock.now(),
    )
    finish(store, clock, {"a": FAILED})
    assert store.get_job(child.job_id).state == "cancelled"
    assert store.find_signal(["job:777"], "$children") is not None
    assert member_states(store, ids) == {"a": "failed"}


@pytest.mark.usefixtures("long_lock_timeouts")
@pytest.mark.merge
def test_concurrently_finishing_dependencies_release_member(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    stores = [make_postgres_store(size=1) for _ in range(2)]
    for number in range(25):
        ids = add_workflow(stores[0], clock, workflow=f"w{number}", a="", b="", c="a b")
        jobs = claim(stores[0], clock)
        map_concurrently(lambda store, job: ack_job(store, clock, job), stores, jobs)
        assert member_states(stores[0], ids)["c"] == "ready"
        [released] = claim(stores[0], clock)
        ack_job(stores[0], clock, released)


@pytest.mark.parametrize("operation", ["ack", "reclaim", "cancel"])
def test_unnamed_dependent_is_cancelled(store: Storage, clock: SimClock, operation: str) -> None:
    [failing] = add(store, clock, workflow_id="w", wf_name="a", max_attempts=1)
    [nameless] = add(store, clock, workflow_id="w", wf_deps=("a",), state="held")
    if operation == "cancel":
        store.control(Cancel(reason="x"), [failing], now=clock.now())
    else:
        job = claim_one(store, clock)
        if operation == "ack":
            ack_job(store, clock, job, Failed(error={"error": "x"}))
        else:
            clock.advance(31)
            store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))
    expected = "cancelled" if operation == "cancel" else "failed"
    assert get_states(store, [failing, nameless]) == [expected, "cancelled"]
