"""Find the failed jobs that are still problems, and limit how many of them outlive their retention period."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from heapq import merge
from operator import attrgetter

from django_belay.contract.error_entry import is_unresolved, mark_dismissed
from django_belay.contract.state import State
from django_belay.records.deadlines import has_missed_deadline
from django_belay.records.reserved import CLEANUP, DISCARDED_SCOPE, GAVE_UP_SCOPE
from django_belay.records.retention import RetentionPolicy

from .finished import FinishedJob
from .memory import Memory
from .timestamps import floor_ms
from .transaction import Transaction
from .transitions import signal_key, write_signal


def may_be_problem(memory: Memory, job_id: int, state: State) -> bool:
    """Return whether a job has failed, or is marked as retried until a deadline. This decodes no row."""
    if state == "cancelled":
        return signal_key(GAVE_UP_SCOPE, str(job_id)) in memory.table("signals")
    return state == "failed"


def find_unresolved_kind(memory: Memory, job_id: int) -> str | None:
    """Return a job's kind if it failed or was retried until a deadline, unless that is dismissed or expected."""
    known = memory.sweep_index.unresolved
    row = None if job_id in known else memory.find(job_id)
    if row is not None and may_be_problem(memory, job_id, row["state"]):
        has_failed = row["state"] == "failed" or has_missed_deadline(row["state"], row["errors"])
        if has_failed and is_unresolved(row["errors"]):
            known[job_id] = row["kind"]
    return known.get(job_id)


def _iter_expired(txn: Transaction, policy: RetentionPolicy, state: State) -> Iterator[Iterable[FinishedJob]]:
    """Yield the expired jobs that may be problems for each group in a state, oldest first."""
    finished = txn.memory.finished
    groups = finished.list_groups(state)
    cutoffs = policy.find_cutoffs(groups, txn.now)
    for group in groups:
        if group.kind in cutoffs:
            jobs = finished.oldest_first(group, until_ms=floor_ms(cutoffs[group.kind]))
            yield (job for job in jobs if may_be_problem(txn.memory, job.id, state))


def dismiss_old_failures(
    txn: Transaction, *, policy: RetentionPolicy, task_kinds: Collection[str], keep: int, limit: int
) -> dict[str, list[int]]:
    """See ``MaintenanceStorage.dismiss_old_failures()``."""
    failures: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
    excess, expired = 0, list(_iter_expired(txn, policy, "failed"))
    if txn.memory.state.signals.list_keys(GAVE_UP_SCOPE):
        expired += _iter_expired(txn, policy, "cancelled")
    for job in merge(*expired, key=attrgetter("finished_at", "position")):
        kind = find_unresolved_kind(txn.memory, job.id)
        if kind is not None and not kind.startswith(CLEANUP):
            failures[kind].append((job.finished_at, job.id))
            excess += kind in task_kinds or len(failures[kind]) > keep
        if excess >= limit:
            break
    dismissed = {}
    for kind, jobs in failures.items():
        count = len(jobs) if kind in task_kinds else len(jobs) - keep
        if count <= 0:
            continue
        dismissed[kind] = sorted(job_id for _, job_id in sorted(jobs)[:count])
        for row in map(txn.get, dismissed[kind]):
            txn.edit(row)["errors"] = mark_dismissed(row["errors"])
        if kind not in task_kinds:
            earlier = (txn.table_row("signals", signal_key(DISCARDED_SCOPE, kind)) or {}).get("payload")
            write_signal(txn, DISCARDED_SCOPE, kind, count + (earlier if type(earlier) is int else 0))
    return dismissed
