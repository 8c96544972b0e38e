"""Finished jobs leave the owner's memory for a temporary file, which is never needed to recover them."""

from __future__ import annotations

import gc
import os
import sqlite3
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import FunctionType, ModuleType
from unittest import mock
from weakref import ReferenceType

import pytest

from django_belay.contract.actions import Erase, Retry
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.exceptions import JournalError
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import JobFilter, NewStep
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.state import histories, projection
from django_belay.storage.journal.store import finished
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, claim

from .compaction_helpers import HOUR, RETENTION, run_compaction
from .resent_requests_helpers import snapshot


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write every change to the file immediately, and make a few jobs fill several pages of a scan."""
    monkeypatch.setattr(projection, "_SAVE_BYTES", 1)
    monkeypatch.setattr(projection, "PAGE", 3)
    monkeypatch.setattr(finished, "PAGE", 3)
    monkeypatch.setattr(histories, "_RECENT_COUNT", 2)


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
    store.find_needing_cleanup(since=datetime.fromtimestamp(0, UTC), limit=1)  # And the jobs that need none.
    skipped = {id(store.journal), id(store.memory.observers)}
    seen, pending, size = set(), [store.memory], 0
    while pending:
        item = pending.pop()
        if id(item) in seen or id(item) in skipped or isinstance(item, type | ModuleType | FunctionType):
            continue
        if isinstance(item, ReferenceType):  # SQLite's connection keeps one for each of up to 200 cursors.
            continue
        seen.add(id(item))
        size += 1 + (len(item) // 8 if isinstance(item, bytes | bytearray) else 0)
        pending += gc.get_referents(item)
    return size


def get_file(store: JournalStore) -> Path:
    root = Path(store.journal.path)
    return root.with_name(f".{root.name}-finished.sqlite3")


def file_size(store: JournalStore) -> int:
    prefix = str(get_file(store))
    links = [path for path in Path("/proc/self/fd").iterdir() if os.path.realpath(path).startswith(prefix)]
    return sum(path.stat().st_size for path in links)


@pytest.mark.release
def test_memory_does_not_grow_with_finished_jobs(
    journal_store: JournalStore, clock: SimClock, own_journal: Callable[[], JournalStore]
) -> None:
    store = journal_store
    finish_jobs(store, clock, range(2))
    limit = measure(store) + 200  # The histories that were read last stay in memory.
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
    assert store.prune_jobs(RetentionPolicy(RETENTION), now=clock.now()) == 248
    assert store.stats()["jobs_finished"] == 0
    assert measure(store) < limit
    assert run_compaction(store, clock).expired_jobs == 248
    assert not any(
        map(len, (store.memory.state.steps, store.memory.state.events, store.memory.state.expired))
    )


def test_file_has_no_name_and_is_closed_with_the_store(journal_store: JournalStore, clock: SimClock) -> None:
    finish_jobs(journal_store, clock, range(1))
    assert file_size(journal_store) > 0
    assert not get_file(journal_store).exists()
    journal_store.close()
    assert file_size(journal_store) == 0


def test_file_that_a_crash_left_is_replaced(
    journal_store: JournalStore, own_journal: Callable[[], JournalStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only on macOS and Windows does the file keep its name while it is open."""
    path = get_file(journal_store)
    journal_store.close()
    path.write_bytes(b"left over")
    monkeypatch.setattr(projection.files, "CAN_UNLINK_OPEN_DATABASE", False)
    store = own_journal()
    assert path.read_bytes().startswith(b"SQLite")
    assert path.stat().st_mode & 0o777 == 0o600
    store.close()
    assert not path.exists()


def test_paging_through_two_finished_streams_decodes_each_once(
    journal_store: JournalStore, clock: SimClock
) -> None:
    job_ids = finish_jobs(journal_store, clock, range(1))[:2]
    with mock.patch.object(histories, "loads", wraps=histories.loads) as loads:
        assert [len(journal_store.list_events(job_id)) for job_id in job_ids * 3] == [1] * 6
    assert loads.call_count == 2


@pytest.mark.parametrize("change", ["erase", "compact"])
def test_removing_a_large_value_is_committed_at_once(
    journal_store: JournalStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """The overwritten pages stay in memory until a commit, which also shrinks the file."""
    monkeypatch.setattr(projection, "_SAVE_BYTES", 2**19)
    store, large = journal_store, "x" * 2**20
    jobs = add_running(store, clock, 4, meta={"large": large})
    for job in jobs:
        store.put_step(job.id, NewStep(name="s", value=b'"%b"' % large.encode()), now=clock.now())
        ack_job(store, clock, job)
    assert file_size(store) > 8 * 2**20
    if change == "erase":
        store.control(Erase(), [job.id for job in jobs], now=clock.now())
    else:
        store.prune_jobs(RetentionPolicy(RETENTION), now=clock.advance(HOUR))
        run_compaction(store, clock)
    assert file_size(store) < 3 * 2**20


@pytest.mark.parametrize(
    "name", ["oldest_jobs", "oldest_signals", "newest_jobs", "keys", "completed_revisions"]
)
def test_paged_queries_read_their_order_from_an_index(journal_store: JournalStore, name: str) -> None:
    state = journal_store.journal.state.projection
    sql = state._statements[name]
    count = 2 if "?1" in sql else sql.count("?")
    plan = str(state._connection.execute(f"EXPLAIN QUERY PLAN {sql}", [1] * count).fetchall())
    assert "SEARCH" in plan
    assert "TEMP B-TREE" not in plan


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
