"""The line of parked jobs that wait for a step's rate limit. A limit per key has a line for each key.

Each *waiter* is a signal whose name has only digits, so that it sorts alike in every collation. Its parts are
the key, the queue, the priority, the tenant, the time at which the job began to wait, and the job's ID. All waiters
with the same first four parts form a *lane*. Only a fair queue has more than one lane for each priority.

A waiter is never updated when its job changes. It counts only while the job still has the ``ready_at`` with which it
parked. Any other waiter is deleted when it reaches the front, so cancelling a backlog needs no further work.

A second signal has the line's ``LineState``. ``storage.base.waking`` uses both to choose the next jobs.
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
KEY_END, QUEUE_END, PRIORITY_END, LANE_END, SINCE_END, NAME_END = 18, 30, 40, 52, 66, 85
#: A worker wakes a job this long before its unit is free, which leaves time to claim and replay it.
LEAD: Final = timedelta(milliseconds=500)
#: The number of queues that can take turns in one line.
MAX_QUEUES: Final = 1_000


@dataclass(slots=True, kw_only=True)
class LineState:
    """The state that is kept between searches of a line. Times are Unix times in milliseconds.

    Attributes:
        name: The name of the limit.
        quota: The limit's quota when ``due`` was set. If it has changed, the line is due at once.
        due: When the next search may find room.
        queue: The queue that had the last turn.
        cursors: The lane that had the last turn in each queue and priority.
        watched: For some lanes, the ID and ``ready_at`` of a woken job, and when it should have been claimed.
    """

    name: str
    key_hash: str
    quota: str
    due: int
    queue: str = ""
    cursors: dict[str, str] = field(default_factory=dict)
    watched: dict[str, list[int]] = field(default_factory=dict)

    @classmethod
    def start(cls, limit: StepLimit, now: datetime) -> LineState:
        return cls(name=limit.name, key_hash=limit.key_hash, quota=limit.quota, due=to_ms(now))


def get_scope(limit_name: str) -> str:
    return WAITER_SCOPE + limit_name


def get_range(key_hash: str) -> tuple[str, str]:
    """Return the names between which a key's waiters lie."""
    prefix = _to_digits(key_hash, KEY_END)
    return get_first_name(prefix), get_last_name(prefix)


def get_queue_prefix(key_hash: str, queue: str) -> str:
    return _to_digits(key_hash, KEY_END) + _to_digits(queue, QUEUE_END - KEY_END)


def get_lane(key_hash: str, queue: str, priority: int, tenant: str) -> str:
    tenant_digits = _to_digits(tenant, LANE_END - PRIORITY_END)
    return f"{get_queue_prefix(key_hash, queue)}{priority + 2**31:010}{tenant_digits}"


def get_waiter_name(lane: str, since: datetime, job_id: int) -> str:
    return f"{lane}{to_ms(since):014}{job_id:019}"


def build_waiter(ready_at: datetime, leased_by: str | None, units: int) -> dict[str, JSON]:
    """Return the payload for a run that is about to park until ``ready_at``, and may then make ``units`` calls."""
    return {"until": to_ms(ready_at), "run": leased_by, "units": units}


def get_job_id(waiter_name: str) -> int:
    return int(waiter_name[SINCE_END:])


def get_first_name(prefix: str) -> str:
    """Return a name that precedes those of all waiters with this prefix. No job has the ID 0."""
    return prefix.ljust(NAME_END, "0")


def get_last_name(prefix: str) -> str:
    return prefix.ljust(NAME_END, "9")


def _to_digits(text: str, width: int) -> str:
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).digest()
    return f"{int.from_bytes(digest) % 10**width:0{width}}"
