"""Delete data that is past its retention period (§8.7)."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

from django_belay.contract.actions import Retry
from django_belay.contract.state import INCOMPLETE, State
from django_belay.contract.uniqueness import window_ends_at
from django_belay.exceptions import StorageError, Unavailable
from django_belay.records import slices
from django_belay.records.reserved import JOB_SIGNALS, TICKET, Lifetime, Place, select
from django_belay.records.retention import Group, RetentionPolicy, is_needed
from django_belay.storage.postgres.session import Session, StoreMixin, Transaction, atomically
from django_belay.utils.log import get_logger

# Pages scanned per state and call. Jobs that must be kept should neither stop pruning nor cause a full scan.
# A process's first scan continues until it finds something to delete, so that a short-lived one gets past them.
MAX_PAGES = 10
SIGNALS_PER_PAGE = 500
# After this many failed deletions (caused by a project's foreign key, for example), start a new page.
MAX_DELETE_FAILURES = 10

logger = get_logger("django_belay.sweeper")


@dataclass(slots=True)
class _Cursor:
    """The last job that was read in a group, or else when its first job finished, and the group's period."""

    finished_at: datetime
    job_id: int | None = None
    period: timedelta = timedelta(0)


@dataclass(slots=True, eq=False)
class _Candidate:
    """An :class:`~django_belay.records.retention.ExpiredJob`, from a row of ``find_prunable.sql``."""

    session: Session
    group_index: int
    id: int
    state: State
    finished_at: datetime
    inserted_at: datetime
    window_key: str | None
    parent_state: State | None
    has_undone_parent: bool
    is_problem: bool
    has_cleanup: bool
    is_failed_cleanup: bool
    is_undone_parent: bool
    has_continued: bool
    is_first_of_several_links: bool
    has_unfinished_workflow: bool
    has_retriable_workflow: bool
    has_problem_in_workflow: bool
    has_shared_budget: bool
    has_children: bool
    has_open_enqueuer: bool
    is_handler_due: bool
    handler_states: list[State]

    @property
    def has_unfinished_handler(self) -> bool:
        return any(state in INCOMPLETE for state in self.handler_states)

    @property
    def has_retriable_handler(self) -> bool:
        return any(state in Retry.states for state in self.handler_states)

    @property
    def has_unfinished_parent(self) -> bool:
        return self.parent_state in INCOMPLETE

    @property
    def has_retriable_parent(self) -> bool:
        return self.parent_state in Retry.states

    @property
    def has_unfinished_descendants(self) -> bool:
        return self.has_children and bool(self.session.run("find_descendants", {"ids": [self.id]}))

    @property
    def window_ends_at(self) -> datetime | None:
        return None if self.window_key is None else window_ends_at(self.window_key, self.inserted_at)


class RetentionMixin(StoreMixin):
    #: For each state, the groups whose end the last scan has not reached. The next skips the jobs that were kept.
    _prune_cursors: dict[State, dict[Group, _Cursor]]
    #: The states whose jobs have been scanned to the end at least once.
    _scanned_states: frozenset[State] = frozenset()
    #: The position in the signals. A page in which all are kept ends a scan, except in the first pass over them, so that
    #: a short-lived process reaches them all.
    _prune_signals_since: datetime | None = None
    _has_seen_all_signals = False

    def prune_jobs(
        self, policy: RetentionPolicy, *, state: State | None = None, now: datetime, limit: int = 500
    ) -> int:
        deleted = 0
        for expiring in policy.list_expiring(state):
            deleted += self._prune_state(policy, expiring, now=now, limit=limit - deleted)
        return deleted

    def dismiss_old_failures(
        self,
        policy: RetentionPolicy,
        *,
        task_kinds: Sequence[str],
        keep: int,
        now: datetime,
        limit: int = 500,
    ) -> Mapping[str, Sequence[int]]:
        cutoffs = {}
        for state in Retry.states:
            groups = self._list_groups(state)
            by_kind = policy.find_cutoffs(groups, now)
            for group, oldest in groups.items():
                if group.kind in by_kind and oldest <= by_kind[group.kind]:
                    cutoffs[f"{state} {group.kind}"] = by_kind[group.kind]
        if not cutoffs:
            return {}
        params = {"kinds": list(cutoffs), "befores": list(cutoffs.values()), "before": max(cutoffs.values())}
        params |= {"task_kinds": list(task_kinds), "keep": keep, "limit": limit, "now": now}
        return dict(self.session.run("dismiss_old_failures", params))

    def get_prune_position(self, state: State) -> datetime | None:
        cursors = self._prune_cursors.get(state, {}).values()
        return min((cursor.finished_at + cursor.period for cursor in cursors), default=None)

    def prune_signals(self, *, older_than: datetime, limit: int = 500) -> int:
        kept = {
            "kept_with_job": list(JOB_SIGNALS),
            "kept_while_unfinished": list(select(Place.SCOPE, Lifetime.UNFINISHED)),
            "kept_for_recipient": list(select(Place.SCOPE, Lifetime.RECIPIENT)),
            "kept_in_line": list(select(Place.SCOPE, Lifetime.LINE)),
        }
        params = {**kept, "older_than": older_than, "page": SIGNALS_PER_PAGE}
        deleted = 0
        while True:
            page = {"since": self._prune_signals_since, "limit": limit - deleted}
            [(count, next_page)] = self.session.run("prune_signals", {**params, **page})
            deleted += int(count)
            if deleted >= limit:
                return deleted
            self._prune_signals_since = next_page
            self._has_seen_all_signals |= next_page is None
            if next_page is None or (not count and self._has_seen_all_signals):
                return deleted

    def prune_rate(self, *, older_than: datetime) -> int:
        prefixes = list(select(Place.RATE, Lifetime.LIMIT))
        params = {
            "prefixes": prefixes,
            "ticket_prefix": TICKET,
            "expired_before": slices.get_prune_cutoff(older_than),
        }
        return len(self.session.run("prune_rate", {**params, "older_than": int(older_than.timestamp())}))

    def prune_nodes(self, *, older_than: datetime) -> int:
        return len(self.session.run("prune_nodes", {"older_than": older_than}))

    def _list_groups(self, state: State) -> dict[Group, datetime]:
        """Return the earliest finish time in each group of a state."""
        rows = self.session.run("list_retention_groups", {"state": state})
        return {Group(state, *name.split(" ", 2)[1:]): oldest for name, oldest in rows}

    def _prune_state(self, policy: RetentionPolicy, state: State, *, now: datetime, limit: int) -> int:
        deleted = pages = 0
        while deleted < limit and (pages < MAX_PAGES or not (deleted or state in self._scanned_states)):
            cursors = self._prune_cursors.get(state)
            if cursors is None:
                groups = self._list_groups(state).items()
                cursors = {group: _Cursor(oldest) for group, oldest in groups}
                self._prune_cursors[state] = cursors
            deleted += self._prune_page(policy, cursors, now=now, limit=limit - deleted)
            pages += 1
            if not cursors:  # That was the last page, so the next scan starts over.
                self._prune_cursors.pop(state, None)
                self._scanned_states |= {state}
                break
        return deleted

    def _prune_page(
        self, policy: RetentionPolicy, cursors: dict[Group, _Cursor], *, now: datetime, limit: int
    ) -> int:
        """Prune a page that the groups share equally. Advance their cursors, and remove those that reach the end."""
        for group, cursor in list(cursors.items()):
            period = policy.get_group_period(group)
            if period is None or cursor.finished_at > now - period:
                del cursors[group]
            else:
                cursor.period = period
        groups = list(cursors)[:limit]
        if not groups:
            return 0
        starts = [cursors[group] for group in groups]
        shares = [len(range(index, limit, len(groups))) for index in range(len(groups))]
        params = {
            "state": groups[0].state,
            "keeps_problems": policy.keeps_problems,
            "groups": [" ".join(group) for group in groups],
            "befores": [now - one.period for one in starts],
            "afters": [None if one.job_id is None else one.finished_at for one in starts],
            "after_ids": [one.job_id or 0 for one in starts],
            "limits": shares,
        }
        page = [_Candidate(self.session, *row) for row in self.session.run("find_prunable", params)]
        count, untried = _delete(self.session, [job for job in page if not is_needed(job, policy, now=now)])
        for job in page[: page.index(untried[0])] if untried else page:  # The next page starts with them.
            cursor = starts[job.group_index]
            cursor.finished_at, cursor.job_id = job.finished_at, job.id
        found = Counter(job.group_index for job in page)
        for index, group in enumerate(groups):
            if not untried and found[index] < shares[index]:
                del cursors[group]
        return count


def _delete(session: Session, jobs: Sequence[_Candidate]) -> tuple[int, Sequence[_Candidate]]:
    """Delete jobs in order, and return the number deleted and the jobs that were not attempted.

    If the database rejects a batch, bisect it to skip only the jobs that cannot be deleted.
    """
    deleted, failures, pending = 0, 0, [jobs] if jobs else []
    while pending and failures < MAX_DELETE_FAILURES:
        batch = pending.pop()
        try:
            deleted += atomically(session, partial(_delete_batch, jobs=batch))
        except Unavailable:
            raise
        except StorageError as error:
            if len(batch) > 1:
                pending += [batch[len(batch) // 2 :], batch[: len(batch) // 2]]
                continue
            failures += 1
            logger.warning("Could not delete job %s after its retention period: %s", batch[0].id, error)
    return deleted, [job for batch in reversed(pending) for job in batch]


def _delete_batch(transaction: Transaction, jobs: Sequence[_Candidate]) -> int:
    """Lock and delete the jobs that are still prunable, and return the number deleted."""
    params = {"ids": [job.id for job in jobs], "finished_ats": [job.finished_at for job in jobs]}
    locked = transaction.run("lock_prunable", {**params, "state": jobs[0].state})
    if locked:
        transaction.run(
            "delete_jobs", {"ids": [job_id for (job_id,) in locked], "signals": list(JOB_SIGNALS)}
        )
    return len(locked)
