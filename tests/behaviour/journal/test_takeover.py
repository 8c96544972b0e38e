"""What the next owner of a journal is told, and what it finds."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Failed
from django_belay.contract.state import TERMINAL, State
from django_belay.exceptions import StorageError
from django_belay.storage.base import Applied, JobFilter
from django_belay.storage.journal.store.ids import MAX_JOB_ID
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.journal.test_compaction import compacted
from tests.behaviour.operations import add, claim, end, running

OwnJournal = Callable[[], JournalStore]


def test_a_supervisor_renews_the_runs_of_children_that_have_not_been_heard_of(
    own_journal: OwnJournal, clock: SimClock
) -> None:
    """A child whose slots are all taken asks for nothing; the records of a core job name no holder."""
    with closing(own_journal()) as store:
        [job] = running(store, clock)
    with closing(own_journal()) as store:
        renewal = store.renew_leases([Lease.from_job(job)], until=clock.now() + timedelta(minutes=5))
        assert renewal.renewed == {Lease.from_job(job).key}
        assert store.get_run_status(job.id).leased_by == job.leased_by
        assert end(store, clock, job) == Applied(job.id, "succeeded")


def test_another_attempt_is_not_renewed(own_journal: OwnJournal, clock: SimClock) -> None:
    with closing(own_journal()) as store:
        [job] = running(store, clock)
    with closing(own_journal()) as store:
        older = Lease(job_id=job.id, attempt=0, leased_by="another")
        assert store.renew_leases([older], until=clock.now()).lost == {older.key}


@pytest.mark.parametrize("number", [0, -1, MAX_JOB_ID + 1, 2**64])
def test_an_id_that_no_job_can_have_is_refused_before_anything_is_written(
    own_journal: OwnJournal, clock: SimClock, number: int
) -> None:
    with closing(own_journal()) as store:
        with pytest.raises(StorageError, match="is no id"):
            store.insert_reserved([NewJob(kind="k")], [number], now=clock.now())
        ids = add(store, clock)
    with closing(own_journal()) as store:
        assert [job.id for job in store.list_jobs(JobFilter(), limit=9)] == ids


def test_a_clock_beyond_the_last_id_spoils_nothing(own_journal: OwnJournal, clock: SimClock) -> None:
    with closing(own_journal()) as store:
        ids = add(store, clock)
        with pytest.raises(StorageError, match="look at the clock"):
            store.insert_jobs([NewJob(kind="k")], now=datetime(2106, 2, 7, tzinfo=UTC))
        ids += add(store, clock)
    with closing(own_journal()) as store:
        assert [job.id for job in store.list_jobs(JobFilter(), limit=9)] == ids[::-1]


def test_members_that_were_pruned_do_not_join_a_later_workflow_of_their_id(
    own_journal: OwnJournal, clock: SimClock
) -> None:
    kept: dict[State, timedelta | None] = dict.fromkeys(TERMINAL, timedelta(days=1))

    def begin(store: JournalStore, *names: str) -> list[int]:
        members = [NewJob(kind="k", workflow_id="w", wf_name=name) for name in names]
        ids = store.reserve_ids(len(members), now=clock.now())
        return [one.job_id for one in store.insert_members(members, ids, workflow_id="w", now=clock.now())]

    with closing(own_journal()) as store:
        begin(store, "a", "b", "c")
        succeeding, another, failing = claim(store, clock)
        for job in (succeeding, another):
            end(store, clock, job)
        end(store, clock, failing, Failed(error={}))
        clock.advance(timedelta(days=2))
        assert store.prune_jobs(kept, now=clock.now()) == 3
        ids = begin(store, "a", "d")
        end(store, clock, claim(store, clock)[0])
        clock.advance(timedelta(days=2))
    with closing(own_journal()) as store:
        store.prune_on_startup(kept, now=clock.now())
        assert [one.job_id for one in store.workflow_states("w")] == ids


def give_up(done: int) -> None:
    """Where all that goes has been chosen."""
    if done:
        raise RuntimeError("given up")


@pytest.mark.parametrize("compaction", ["none", "whole", "given up"])
def test_what_was_pruned_does_not_come_back_for_a_job_that_is_retried(
    own_journal: OwnJournal, clock: SimClock, compaction: str
) -> None:
    """The next owner would find the children of an unfinished parent needed, and members of its workflow."""
    kept: dict[State, timedelta | None] = dict.fromkeys(TERMINAL, timedelta(days=7))
    with closing(own_journal()) as store:
        [parent] = running(store, clock, queue="parents", workflow_id="w", wf_name="parent")
        [child] = running(store, clock, parent_id=parent.id)
        [member] = running(store, clock, workflow_id="w", wf_name="member")
        for job in (child, member):
            end(store, clock, job, Failed(error={}))
        clock.advance(timedelta(days=1))
        end(store, clock, parent, Failed(error={}))
        clock.advance(timedelta(days=6))
        assert store.prune_jobs(kept, now=clock.now()) == 2
        if compaction == "whole":
            compacted(store, clock)
        elif compaction == "given up":
            with pytest.raises(RuntimeError, match="given up"):
                compacted(store, clock, give_up)
        assert store.retry(parent.id, now=clock.now()).state == "ready"
    with closing(own_journal()) as store:
        store.prune_on_startup(kept, now=clock.now())
        assert [job.id for job in store.list_jobs(JobFilter(), limit=9)] == [parent.id]
        assert store.children(parent.id) == []
        assert [one.job_id for one in store.workflow_states("w")] == [parent.id]


def test_what_a_compaction_keeps_for_one_retry_does_not_come_back_for_the_next(
    own_journal: OwnJournal, clock: SimClock
) -> None:
    """A child that was pruned is cut off from its parent while the base is written, and from its workflow later."""
    kept: dict[State, timedelta | None] = dict.fromkeys(TERMINAL, timedelta(days=7))
    with closing(own_journal()) as store:
        [parent] = running(store, clock, queue="parents")
        [child] = running(store, clock, parent_id=parent.id, workflow_id="w", wf_name="child")
        [member] = running(store, clock, workflow_id="w", wf_name="member")
        end(store, clock, child, Failed(error={}))
        clock.advance(timedelta(days=1))
        for job in (parent, member):
            end(store, clock, job, Failed(error={}))
        clock.advance(timedelta(days=6))
        assert store.prune_jobs(kept, now=clock.now()) == 1
        retried: list[int] = []

        def retry_parent(done: int) -> None:
            if not retried:
                retried.append(store.retry(parent.id, now=clock.now()).job_id)

        compacted(store, clock, retry_parent)
        store.retry(member.id, now=clock.now())
    with closing(own_journal()) as store:
        store.prune_on_startup(kept, now=clock.now())
        assert sorted(job.id for job in store.list_jobs(JobFilter(), limit=9)) == [parent.id, member.id]
        assert [one.job_id for one in store.workflow_states("w")] == [member.id]
