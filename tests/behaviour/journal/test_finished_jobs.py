"""Finished jobs leave the owner's memory for a temporary file, which is never needed to recover them."""

from __future__ import annotations

import gc
import os
import sqlite3
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from types import FunctionType, ModuleType

import pytest

from django_belay.contract.actions import Erase, Retry
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.exceptions import JournalError
from django_belay.storage.base import JobFilter, NewStep
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.state import histories, projection
from django_belay.storage.journal.store import finished
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, claim

from .test_compaction import HOUR, RETENTION, run_compaction
from .test_resent_requests import snapshot


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write every change to the file immediately, and make a few jobs fill several pages of a scan."""
    monkeypatch.setattr(projection, "_SAVE_BYTES", 1)
    monkeypatch.setattr(projection, "PAGE", 3)
    monkeypatch.setattr(finished, "PAGE", 3)


def finish_jobs(store: JournalStore, clock: SimClock, numbers: range) -> list[int]:
    """Run jobs with steps, events, signals and every kind of relation. Every other job fails."""
    job_ids = []
    for n in numbers:
        [parent] = add(store, clock)
        add(store, clock, parent_id=parent, unique_key=f"key{n}", unique_mode="always")
        add(store, clock, workflow_id=f"w{n}", wf_name="only")
        add(store, clock, cron_name="tick", cron_slot=clock.now() + timedelta(minutes=n))
        for job in claim(store, clock, 4):
            store.put_step(job.id, NewStep(name="s", value=b'"value %d"' % n), now=clock.now())
            store.append_event(job.id, {"n": n}, now=clock.now())
            store.put_signal(f"job:{job.id}", "go", n, now=clock.now())
            ack_job(store, clock, job, Failed(error={"error": "no"}) if n % 2 else Succeeded(b"1"))
            job_ids.append(job.id)
    return job_ids


def measure(store: JournalStore) -> int:
    """Count the objects and the bytes of buffers that the state and its indexes keep alive."""
    list(store.memory.indexes.expired(2**62))  # A sweep discards the leases of finished jobs.
    skipped = {id(store.journal), id(store.memory.observers)}
    seen, pending, size = set(), [store.memory], 0
    while pending:
        item = pending.pop()
        if id(item) in seen or id(item) in skipped or isinstance(item, type | ModuleType | FunctionType):
            continue
        seen.add(id(item))
        size += 1 + (len(item) // 8 if isinstance(item, bytes | bytearray) else 0)
        pending += gc.get_referents(item)
    return size


def file_size(store: JournalStore) -> int:
    prefix = os.path.join(os.path.dirname(store.journal.path), "finished-")
    links = [path for path in Path("/proc/self/fd").iterdir() if os.path.realpath(path).startswith(prefix)]
    return sum(path.stat().st_size for path in links)


def test_memory_does_not_grow_with_finished_jobs(
    journal_store: JournalStore, clock: SimClock, own_journal: Callable[[], JournalStore]
) -> None:
    store = journal_store
    finish_jobs(store, clock, range(2))
    limit = measure(store) + 120  # The history that was read last stays in memory.
    finish_jobs(store, clock, range(2, 62))
    assert measure(store) < limit
    before = snapshot(store)
    for _ in ("replayed", "compacted"):
        store.close()
        store = own_journal()
        assert measure(store) < limit
        assert snapshot(store) == before
        compact(store.journal, now_ms=1, retention=INFINITY)
    clock.advance(HOUR)
    assert store.prune_jobs(RETENTION, now=clock.now()) == 248
    assert store.stats()["jobs_finished"] == 0
    assert measure(store) < limit
    assert run_compaction(store, clock).expired_jobs == 248
    assert not any(
        map(len, (store.memory.state.steps, store.memory.state.events, store.memory.state.expired))
    )


def test_file_has_no_name_and_is_closed_with_the_store(journal_store: JournalStore, clock: SimClock) -> None:
    finish_jobs(journal_store, clock, range(1))
    assert file_size(journal_store) > 0
    assert not list(Path(journal_store.journal.path).parent.glob("finished-*"))
    journal_store.close()
    assert file_size(journal_store) == 0


def test_finished_jobs_stay_in_memory_while_the_disk_is_nearly_full(
    journal_store: JournalStore,
    clock: SimClock,
    own_journal: Callable[[], JournalStore],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    finish_jobs(journal_store, clock, range(4))
    before = snapshot(journal_store)
    journal_store.close()
    with monkeypatch.context() as patch:
        patch.setattr(projection, "MIN_FREE_BYTES", 2**62)
        store = own_journal()
        empty = file_size(store)
        assert snapshot(store) == before
        job_ids = finish_jobs(store, clock, range(4, 8))
        assert [step.value for step in store.get_steps(job_ids[0])] == [b'"value 4"']
        assert file_size(store) == empty
    finish_jobs(store, clock, range(8, 9))
    assert file_size(store) > empty


@pytest.mark.parametrize("statement", ["schema", "commit"])
def test_store_opens_if_the_file_cannot_be_written(
    journal_store: JournalStore,
    clock: SimClock,
    own_journal: Callable[[], JournalStore],
    monkeypatch: pytest.MonkeyPatch,
    statement: str,
) -> None:
    finish_jobs(journal_store, clock, range(2))
    before = snapshot(journal_store)
    journal_store.close()
    connect = sqlite3.connect

    def connect_with_quota(path: str, **options: object) -> sqlite3.Connection:
        connection = connect(path, **options)
        if path != ":memory:":
            word = "BEGIN" if statement == "schema" else "COMMIT"
            connection.set_authorizer(lambda _, name, *rest: sqlite3.SQLITE_DENY if name == word else 0)
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_with_quota)
    store = own_journal()
    assert snapshot(store) == before
    assert file_size(store) == 0


def test_damaged_entry_is_not_copied_into_the_store(
    journal_store: JournalStore, clock: SimClock, own_journal: Callable[[], JournalStore]
) -> None:
    store = journal_store
    finish_jobs(store, clock, range(2))
    before = snapshot(store)
    store.journal.state.projection._connection.execute(
        "UPDATE entries SET body = CAST(replace(body, 'value 0', 'value 9') AS BLOB) WHERE name = 'steps'"
    )
    with pytest.raises(JournalError, match="projection_failed"):
        compact(store.journal, now_ms=1, retention=INFINITY)
    with pytest.raises(JournalError):
        add(store, clock)
    store.close()
    assert snapshot(own_journal()) == before


def test_changes_to_finished_jobs_during_a_compaction_survive(
    journal_store: JournalStore,
    clock: SimClock,
    own_journal: Callable[[], JournalStore],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A retry takes a job out of the file before the compaction has reached it."""
    monkeypatch.setattr("django_belay.storage.journal.files.compaction.STEP_RECORDS", 1)
    store = journal_store
    job_ids = finish_jobs(store, clock, range(1, 13, 2))

    def change_newest(done: int) -> None:
        if done and job_ids:
            job_id = job_ids.pop()
            assert store.control(Retry() if len(job_ids) % 2 else Erase(), [job_id], now=clock.now())[0].done
            store.clear_signal(f"job:{job_id}", "go")

    compact(store.journal, now_ms=1, retention=INFINITY, throttle=change_newest)
    before = snapshot(store)
    assert len(before[0]) == 24
    store.close()
    assert snapshot(own_journal()) == before


def test_history_too_large_for_the_file_stays_in_memory(
    journal_store: JournalStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(histories, "_MAX_ENTRY_BYTES", 10)
    job_ids = finish_jobs(journal_store, clock, range(1))
    assert len(journal_store.memory.state.steps.loaded) == 4
    assert [len(journal_store.get_steps(job_id)) for job_id in job_ids] == [1] * 4


def test_values_that_sqlite_rejects_match_nothing(journal_store: JournalStore, clock: SimClock) -> None:
    store = journal_store
    finish_jobs(store, clock, range(1))
    assert store.children(2**64) == store.workflow_jobs("\ud800") == store.list_signals("a\ud800") == []
    assert store.list_jobs(JobFilter(ids=[-1, 2**64]), limit=9) == []
    assert store.list_jobs(JobFilter(before_id=-1), limit=9) == []
    assert len(store.list_jobs(JobFilter(before_id=2**64), limit=9)) == 4
