"""Repairing jobs that were left waiting by a lost wake-up (§8.4, §11)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from django_belay.contract import envelope
from django_belay.records.step_history import await_until_step
from django_belay.records.wait_record import wait_record
from django_belay.storage.base import NewStep, Storage
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, get_states, make_awaiting

Connection = psycopg.Connection[Any]


def add_parked(store: Storage, clock: SimClock, name: str, **fields: Any) -> int:
    [job] = add_running(store, clock, queue="parked", **fields)
    ack_job(store, clock, job, make_awaiting(job, name))
    return job.id


def test_parent_is_woken_when_all_children_have_finished(
    store: Storage, clock: SimClock, connection: Connection
) -> None:
    lost, unfinished, childless = (add_parked(store, clock, "$children") for _ in range(3))
    add(store, clock, parent_id=lost)
    add(store, clock, 2, parent_id=unfinished)
    connection.execute(
        "UPDATE belay_jobs SET state = 'succeeded' WHERE parent_id = %s"
        " OR id = (SELECT min(id) FROM belay_jobs WHERE parent_id = %s)",
        (lost, unfinished),
    )
    clock.advance(1)
    assert store.resettle_parents(now=clock.now()) == 1
    assert get_states(store, [lost, unfinished, childless]) == ["ready", "awaiting", "awaiting"]
    assert store.get_job(lost).ready_at == clock.now()
    assert store.resettle_parents(now=clock.now()) == 0


def test_job_with_pending_signal_is_woken(store: Storage, clock: SimClock, connection: Connection) -> None:
    ids = [add_parked(store, clock, "go", workflow_id=f"w{n}", wf_name="a") for n in range(4)]
    store.write_signal(f"job:{ids[0]}", "go", 1, now=clock.now())
    store.write_signal("wf:w1", "go", 1, now=clock.now())
    store.write_signal("wf:w2", "other", 1, now=clock.now())
    assert store.resettle_signals(now=clock.now()) == 2
    assert get_states(store, ids) == ["ready", "ready", "awaiting", "awaiting"]


def test_workflow_signal_wakes_job_parked_on_other_scope(
    store: Storage, clock: SimClock, connection: Connection
) -> None:
    """Another SDK may check only ``await_scope`` when parking, and miss a signal sent to the workflow."""
    job_id = add_parked(store, clock, "go", workflow_id="w", wf_name="a")
    connection.execute("UPDATE belay_jobs SET await_scope = 'elsewhere' WHERE id = %s", (job_id,))
    store.write_signal("wf:w", "go", 1, now=clock.now())
    assert store.resettle_signals(now=clock.now()) == 1


def test_job_waiting_for_newer_signal_is_skipped(store: Storage, clock: SimClock) -> None:
    """The highest-numbered wait record applies."""
    ids = []
    for _ in range(5):
        [job] = add_running(store, clock, queue="parked")
        store.put_signal(f"job:{job.id}", "go", 1, now=clock.now())
        seen_at = clock.now()
        for n in (9, 10):
            record = wait_record(until=None, newer_than=seen_at if n == 10 else None)
            step = NewStep(name=await_until_step("go", n), value=envelope.encode(record))
            store.put_step(job.id, step, now=clock.now())
        ack_job(store, clock, job, make_awaiting(job, newer_than=seen_at))
        ids.append(job.id)
    plain = add_parked(store, clock, "go")
    store.write_signal(f"job:{plain}", "go", 1, now=clock.now())

    assert store.resettle_signals(now=clock.now()) == 1
    assert get_states(store, [*ids, plain]) == ["awaiting"] * 5 + ["ready"]

    store.write_signal(f"job:{ids[3]}", "go", 2, now=clock.advance(1))
    assert store.resettle_signals(now=clock.now()) == 1
    assert get_states(store, ids)[3] == "ready"


def test_wait_record_from_other_sdk_is_ignored(
    store: Storage, clock: SimClock, connection: Connection
) -> None:
    job_id = add_parked(store, clock, "go")
    connection.execute(
        "INSERT INTO belay_steps (job_id, seq, name, value) VALUES (%s, 1, '$await:go:1:until', %s)",
        (job_id, b"\x83t\x00\x00"),
    )
    store.write_signal(f"job:{job_id}", "go", 1, now=clock.now())
    assert store.resettle_signals(now=clock.now()) == 1


@pytest.mark.usefixtures("short_lock_timeouts")
def test_held_scope_lock_does_not_abort_sweep(
    make_postgres_store: Callable[..., PostgresStore], behaviour_params: dict[str, str], clock: SimClock
) -> None:
    """Treating the lock timeout as an outage would also stop reclaiming and pruning."""
    store = make_postgres_store()
    parent, waiting = add_parked(store, clock, "$children"), add_parked(store, clock, "go")
    [child] = add_running(store, clock, parent_id=parent)
    ack_job(store, clock, child)
    store.write_signal(f"job:{waiting}", "go", 1, now=clock.now())
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute(
            "UPDATE belay_jobs SET state = 'awaiting', await_name = '$children', ready_at = NULL,"
            " await_scope = 'job:' || id WHERE id = %s",
            (parent,),
        )
        blocker.commit()
        for job_id in (parent, waiting):
            blocker.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", (f"belay_sig:job:{job_id}",))
        assert store.resettle_parents(now=clock.now()) == 0
        assert store.resettle_signals(now=clock.now()) == 0
    assert store.resettle_parents(now=clock.now()) == 1
    assert store.resettle_signals(now=clock.now()) == 1


def test_unsettled_workflows_are_settled(store: Storage, clock: SimClock, connection: Connection) -> None:
    for workflow in ("released", "doomed", "waits", ""):
        add(store, clock, workflow_id=workflow, wf_name="a")
        add(store, clock, state="held", workflow_id=workflow, wf_name="b", wf_deps=("a",))
        add(store, clock, state="held", workflow_id=workflow, wf_name="c", wf_deps=("b",), parent_id=777)
    connection.execute(
        "UPDATE belay_jobs SET state = 'succeeded' WHERE workflow_id IN ('released', '') AND wf_name = 'a'"
    )
    connection.execute(
        "UPDATE belay_jobs SET state = 'failed' WHERE workflow_id = 'doomed' AND wf_name = 'a'"
    )

    assert store.resettle_workflows(now=clock.now()) == 4
    assert store.resettle_workflows(now=clock.now()) == 0

    assert [job.state for job in store.workflow_jobs("")] == ["succeeded", "ready", "held"]
    member_states = [
        [job.state for job in store.workflow_jobs(name)] for name in ("released", "doomed", "waits")
    ]
    assert member_states == [
        ["succeeded", "ready", "held"], ["failed", "cancelled", "cancelled"], ["ready", "held", "held"],
    ]  # fmt: skip
    assert store.find_signal(["job:777"], "$children") is not None


def test_failing_workflow_does_not_block_others(
    store: Storage, clock: SimClock, connection: Connection
) -> None:
    for workflow, kind in (("a", "poison"), ("b", "k")):
        add(store, clock, workflow_id=workflow, wf_name="a")
        add(store, clock, kind=kind, state="held", workflow_id=workflow, wf_name="b", wf_deps=("a",))
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE wf_name = 'a'")
    connection.execute(
        "ALTER TABLE belay_jobs ADD CONSTRAINT refuse CHECK (kind <> 'poison' OR state = 'held')"
    )
    try:
        assert store.resettle_workflows(now=clock.now()) == 1
    finally:
        connection.execute("ALTER TABLE belay_jobs DROP CONSTRAINT refuse")


@pytest.mark.parametrize(
    "assignment", ["wf_deps = '{{a,x},{y,z}}'", "wf_deps = '{NULL}'", "wf_ignore = '{{failed},{NULL}}'"]
)
def test_malformed_dependencies_do_not_block_other_workflows(
    store: Storage, clock: SimClock, connection: Connection, assignment: str
) -> None:
    """A ``text[]`` column also accepts nested arrays and NULL elements."""
    for workflow in ("a", "b"):
        add(store, clock, workflow_id=workflow, wf_name="a")
        add(store, clock, state="held", workflow_id=workflow, wf_name="b", wf_deps=("a",))
    connection.execute(f"UPDATE belay_jobs SET {assignment} WHERE workflow_id = 'a' AND wf_name = 'b'")
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE wf_name = 'a'")
    store.resettle_workflows(now=clock.now())
    assert [job.state for job in store.workflow_jobs("b")] == ["succeeded", "ready"]


def test_journal_respects_limit(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    ids = [add_parked(store, clock, "go") for _ in range(5)]
    for job_id in ids:
        store.write_signal(f"job:{job_id}", "go", 1, now=clock.now())
    assert [store.resettle_signals(now=clock.now(), limit=2) for _ in range(4)] == [2, 2, 1, 0]
