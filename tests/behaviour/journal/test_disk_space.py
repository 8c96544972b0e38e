"""Work in progress may use the reserve of disk space, and new work may not."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace

import pytest

from django_belay.contract.job import NewJob
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import Failed
from django_belay.exceptions import JournalFull
from django_belay.storage.base import NewStep
from django_belay.storage.journal.files import filesystem
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, claim, get_states, make_ack, make_awaiting

SetFree = Callable[[int], None]


@pytest.fixture
def set_free_mib(monkeypatch: pytest.MonkeyPatch) -> SetFree:
    monkeypatch.setattr(filesystem, "_CACHE_TTL_S", -1.0)
    return lambda mib: monkeypatch.setattr(
        filesystem.os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=mib, f_frsize=2**20)
    )


def test_running_jobs_finish_on_the_reserve(
    journal_store: JournalStore, clock: SimClock, set_free_mib: SetFree
) -> None:
    store, now = journal_store, clock.now()
    done, parked, failed = add_running(store, clock, 3)
    [reserved] = store.reserve_ids(1, now=now)
    set_free_mib(50)
    store.put_step(done.id, NewStep(name="charge", value=b"1"), now=now)
    store.append_event(done.id, {"progress": 1}, now=now)
    store.put_signal(job_scope(done.id), "go", None, now=now)
    store.debit_counters([("bucket", 60, 1)], now=now)
    add(store, clock, parent_id=done.id)
    store.insert_reserved([NewJob(kind="committed")], [reserved], now=now)
    failure = make_ack(failed, Failed(error={"error": "no"}), NewJob(kind="on_failure"))
    store.ack_group([make_ack(done), make_ack(parked, make_awaiting(parked)), failure], now=now)
    assert get_states(store, [done.id, parked.id, failed.id]) == ["succeeded", "awaiting", "failed"]


def test_new_work_leaves_the_reserve_alone(
    journal_store: JournalStore, clock: SimClock, set_free_mib: SetFree
) -> None:
    store, now = journal_store, clock.now()
    add(store, clock)
    set_free_mib(50)
    for write in (
        lambda: add(store, clock),
        lambda: claim(store, clock),
        lambda: store.reserve_ids(1, now=now),
        lambda: store.fire_crons([NewJob(kind="k", cron_name="c", cron_slot=now)], now=now),
    ):
        with pytest.raises(JournalFull, match=r"Not enough disk space .* keep 67,108,864 bytes free"):
            write()


def test_lease_is_kept_while_its_ack_waits_for_space(
    journal_store: JournalStore, clock: SimClock, set_free_mib: SetFree
) -> None:
    def reclaim() -> list[int]:
        reclaimed = journal_store.reclaim_expired(now=clock.now(), backoff=lambda attempt: timedelta())
        return [item.job_id for item in reclaimed]

    finished, orphan = add_running(journal_store, clock, 2)
    set_free_mib(15)
    clock.advance(timedelta(hours=1))
    with pytest.raises(JournalFull):
        ack_job(journal_store, clock, finished)
    set_free_mib(1000)
    clock.advance(timedelta(seconds=10))
    assert reclaim() == []
    ack_job(journal_store, clock, finished)
    assert get_states(journal_store, [finished.id]) == ["succeeded"]
    clock.advance(timedelta(seconds=10))
    assert reclaim() == [orphan.id]
