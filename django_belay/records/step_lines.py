"""The line of parked jobs that wait for a step's rate limit. A limit per key has a line for each key.

Each *waiter* is a signal whose name has only digits, so that it sorts alike in every collation. Its parts are
the key, the queue, the priority, a digit that is 0 if the job was woken in vain, the partition key, the time at
which the job began to wait, and the job's ID. Waiters with the same first four parts form a *level*, and those with
the same first five a *group*: a queue that can claim one of a group's jobs can claim them all.

A waiter is never updated when its job changes. It counts only while the job still has the ``ready_at`` with which it
parked. Any other waiter is deleted when it reaches the front, so cancelling a backlog needs no further work.

A second signal has the line's ``LineState``. ``storage.base.waking`` uses both to choose the next jobs.
On PostgreSQL, a third is the line's *mark*, whose name starts with the state's ``due``. A reader of the recent marks
finds the lines that have become due without passing the earlier states that an old snapshot keeps.

The job's own signal ``IN_LINE`` has the ``ready_at`` that a line last gave it, as ``until``. Moving a job that still
has that time makes it due, so that it joins again in its new place. A line that wakes the job adds its own name as
``woken_by``, and ``late_at`` if it passes over the job's group from that time until the job starts.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from django_belay.contract.job import JSON
from django_belay.records.reserved import WAITER_SCOPE
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import StepLimit

#: Where each part of a waiter's name ends.
KEY_END, QUEUE_END, PRIORITY_END, LEVEL_END, GROUP_END, SINCE_END, NAME_END = 18, 30, 40, 41, 53, 67, 86
#: A worker wakes a job this long before its unit is free, which leaves time to claim and replay it.
LEAD: Final = timedelta(milliseconds=500)


@dataclass(slots=True, kw_only=True)
class LineState:
    """The state that is kept between searches of a line. Times are Unix times in milliseconds.

    Attributes:
        name: The name of the limit.
        signature: The limit's signature when ``due`` was set. If it has changed, the line is due at once.
        due: When the next search may find something to do.
        floors: For each queue in the line, a name that precedes those of its waiters. Searches start there, and
            so skip the deleted rows that PostgreSQL keeps for an old snapshot.
        front: For each queue, the waiter that the last search would have woken next.
        queue: The queue that had the last turn.
        cursors: The group that had the last turn in each level.
        watched: For some groups, the ID and ``ready_at`` of a woken job, and when it should have been claimed.
    """

    name: str
    key_hash: str
    signature: str
    due: int
    floors: dict[str, str] = field(default_factory=dict)
    front: list[str] = field(default_factory=list)
    queue: str = ""
    cursors: dict[str, str] = field(default_factory=dict)
    watched: dict[str, list[int]] = field(default_factory=dict)

    @classmethod
    def start(cls, limit: StepLimit, now: datetime) -> LineState:
        return cls(name=limit.name, key_hash=limit.key_hash, signature=limit.signature, due=to_ms(now))


def get_scope(limit_name: str) -> str:
    return WAITER_SCOPE + limit_name


def get_mark_suffix(limit: StepLimit) -> str:
    return _to_digits(limit.identity, KEY_END)


def get_key_prefix(key_hash: str) -> str:
    return _to_digits(key_hash, KEY_END)


def get_queue_prefix(key_hash: str, queue: str) -> str:
    return get_key_prefix(key_hash) + _to_digits(queue, QUEUE_END - KEY_END)


def get_priority_prefix(key_hash: str, queue: str, priority: int) -> str:
    return f"{get_queue_prefix(key_hash, queue)}{priority + 2**31:010}"


def get_group(key_hash: str, queue: str, priority: int, tenant: str, *, was_woken: bool = False) -> str:
    level = get_priority_prefix(key_hash, queue, priority) + ("0" if was_woken else "1")
    return level + _to_digits(tenant, GROUP_END - LEVEL_END)


def get_waiter_name(group: str, since: datetime, job_id: int) -> str:
    return f"{group}{to_ms(since):014}{job_id:019}"


def build_waiter(ready_at: datetime, leased_by: str | None, units: int) -> dict[str, JSON]:
    """Return the payload for a run that is about to park until ``ready_at``, and may then make ``units`` calls."""
    return {"until": to_ms(ready_at), "run": leased_by, "units": units}


def is_same_time(ready_at: datetime | None, until_ms: int) -> bool:
    """Return whether a job still has the time that a line recorded. The journal rounds up to a millisecond."""
    return ready_at is not None and abs(to_ms(ready_at) - until_ms) <= 1


def get_job_id(waiter_name: str) -> int:
    return int(waiter_name[SINCE_END:])


def get_floor(waiter_name: str) -> str:
    """Return a name that comes just before a waiter's. No job has the ID 0."""
    return waiter_name[:SINCE_END].ljust(NAME_END, "0")


def get_last_name(prefix: str) -> str:
    return prefix.ljust(NAME_END, "9")


def _to_digits(text: str, width: int) -> str:
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).digest()
    return f"{int.from_bytes(digest) % 10**width:0{width}}"
