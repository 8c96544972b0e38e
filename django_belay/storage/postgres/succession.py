"""Hand unique keys over to their successors. See :mod:`django_belay.records.succession`."""

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from django_belay.contract.job import JSON, Job, NewJob
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Changes
from django_belay.records import succession
from django_belay.records.lines import get_line, get_serial_key, successor_key
from django_belay.records.reserved import REPLACED_SCOPE
from django_belay.records.succession import Earlier, Succession
from django_belay.storage.base import Inserted
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.changes import JobRow
from django_belay.storage.postgres.rows import from_row, json_text
from django_belay.storage.postgres.session import Params, Run, Transaction
from django_belay.storage.postgres.transitions import Intent, apply_transition


class Advanced(NamedTuple):
    """What is left to do after some lines have advanced.

    Attributes:
        replacing: The successors that have jobs left to cancel.
        serial_lines: The lines that released jobs have joined.
        changed: The number of successors that changed.
    """

    replacing: list[Job]
    serial_lines: list[str | None]
    changed: int


def advance(
    transaction: Transaction, lines: Sequence[str], lock: Params, *, poke: PokePolicy, now: datetime
) -> Advanced:
    """Merge the successors of some lines, and release those that have no predecessor left."""
    transaction.send("lock_advisory", lock)
    waiting: defaultdict[str, list[Job]] = defaultdict(list)
    for row in transaction.run("lock_successors", {"keys": list(lines)}):
        job = from_row(Job, row)
        waiting[Succession.read(job.meta).key].append(job)
    if not waiting:
        return Advanced([], [], 0)
    if calls := succession.list_named_calls(job for jobs in waiting.values() for job in jobs):
        transaction.send("note_calls", {"names": [*calls], "ids": [*calls.values()], "now": now})
    holders = find_holders(transaction.run, list(waiting))
    earlier: defaultdict[str, list[Earlier]] = defaultdict(list)
    if keys := [key for key, jobs in waiting.items() if succession.needs_earlier(jobs, holders.get(key))]:
        params = {"keys": keys, "limit": succession.MAX_EARLIER}
        for key, *columns in transaction.run("find_earlier_holders", params):
            earlier[key].append(Earlier(*columns))
    merges = [
        succession.merge(jobs, holders.get(key), earlier[key], now=now) for key, jobs in waiting.items()
    ]

    if outdated := {key: merge.winner.id for merge in merges if merge.winner for key in merge.outdated_keys}:
        newer = {"keys": [*outdated], "ids": [*outdated.values()]}
        transaction.send("note_outdated", {**newer, "limit": succession.MAX_EARLIER, "now": now})
    ended = [pair for merge in merges for pair in merge.ended]
    if ended:
        apply_transition(transaction, [_end(job, changes) for job, changes in ended], poke=poke, now=now)
        cancelled = [job.id for job, changes in ended if changes.state == "cancelled"]
        transaction.send("put_marks", {"scope": REPLACED_SCOPE, "ids": cancelled, "now": now})
    winners = {merge.winner.id: merge.winner for merge in merges if merge.winner}
    stored = {job.id: job for jobs in waiting.values() for job in jobs}
    changed = [job for job in winners.values() if job != stored[job.id]]
    rows = [_take_key(job) for job, _ in ended]
    rows += [{"id": job.id, "unique_key": job.unique_key, "meta": job.meta} for job in changed]
    if rows:
        transaction.send("update_successors", {"rows": json_text(rows), "now": now})

    blocked: dict[int, bool] = dict(transaction.run("find_blocked_successors", {"ids": list(winners)}))
    released = [job for job in winners.values() if job.id not in blocked]
    if followed := {pk: job.id for job in released for pk in Succession.read(job.meta).followed}:
        transaction.send("note_followed", {"ids": [*followed], "newer_ids": [*followed.values()], "now": now})
    rows = [_take_key(job) for job in released]
    if rows:
        rows = [{**one, "is_ready": get_serial_key(one["meta"]) is None} for one in rows]
        due = transaction.run("update_successors", {"rows": json_text(rows), "now": now})
        notify.send(transaction.send, poke=poke, queues={queue for queue, is_due in due if is_due}, now=now)
    return Advanced(
        [winners[job_id] for job_id, can_cancel in blocked.items() if can_cancel],
        [get_line(None, Succession.read(job.meta).serial) for job in released],
        len({job.id for job in (*changed, *released)}) + len(ended),
    )


def find_holders(run: Run, keys: Sequence[str]) -> dict[str, Job]:
    """Return the unfinished job that has each key, if any."""
    jobs = (from_row(Job, row) for row in run("find_holders", {"keys": list(keys)}))
    return {str(job.unique_key): job for job in jobs}


def list_awaited_keys(jobs: Sequence[NewJob], inserted: Sequence[Inserted]) -> list[str]:
    """Return the lines in which inserted jobs may wait for their keys."""
    return [
        successor_key(str(job.unique_key))
        for job, result in zip(jobs, inserted, strict=True)
        if result.state == "held"
        and not result.duplicate
        and succession.may_succeed(job)
        and (job.state != "held" or job.cancelled_ids or succession.is_replacing(job))
    ]


def _end(job: Job, changes: Changes) -> Intent:
    def decide(row: JobRow, signal_present: bool) -> Changes:
        return changes

    return Intent(job_id=job.id, workflow_id=None, parent_id=None, decide=decide)


def _take_key(job: Job) -> dict[str, JSON]:
    key = Succession.read(job.meta).key
    return {"id": job.id, "unique_key": key, "meta": succession.get_final_meta(job.meta)}
