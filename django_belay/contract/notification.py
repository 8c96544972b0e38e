"""Encode, decode and throttle the notifications that wake workers and waiting clients (§9.2)."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Literal, TypeAlias

import orjson

NotifyMode = Literal["auto", "always", "off"]


@dataclass(slots=True, frozen=True)
class Poke:
    """A notification that a queue may have a job ready to claim."""

    queue: str


@dataclass(slots=True, frozen=True)
class Ended:
    """A notification that a job has finished, for clients waiting on its result."""

    job_id: int


Notification: TypeAlias = Poke | Ended


def encode_notification(notification: Notification) -> str:
    """Encode a notification as a NOTIFY payload."""
    if isinstance(notification, Poke):
        return orjson.dumps({"t": "p", "q": notification.queue}).decode()
    return json.dumps({"t": "r", "id": notification.job_id}, separators=(",", ":"))


def decode_notification(payload: str) -> Notification | None:
    """Decode a NOTIFY payload, or return ``None`` if it is not a valid notification.

    Any database user can send a payload. Invalid Unicode is rejected here because it would crash the code
    that forwards the notification.
    """
    try:
        value = json.loads(payload)
        json.dumps(value, ensure_ascii=False).encode()
    except ValueError, RecursionError:
        return None
    match value:
        case {"t": "p", "q": str(queue)}:
            return Poke(queue)
        case {"t": "r", "id": int(job_id)}:
            return Ended(job_id)
    return None


@dataclass(slots=True)
class PokePolicy:
    """Throttles a process's queue notifications. Mode ``auto`` sends at most one per queue per interval.

    A notification that is rolled back may suppress the next one, which only adds latency. Threads can share
    a policy, because a race at worst sends a duplicate.
    """

    mode: NotifyMode = "auto"
    by_queue: Mapping[str, NotifyMode] = field(default_factory=dict)
    interval: timedelta = timedelta(milliseconds=25)
    _poked_at: dict[str, datetime] = field(default_factory=dict)

    def due(self, queues: Iterable[str], *, now: datetime) -> list[str]:
        """Return the queues to notify now, sorted, and record them as notified."""
        due = []
        for queue in sorted(set(queues)):
            mode, last = self.by_queue.get(queue, self.mode), self._poked_at.get(queue)
            if mode == "auto" and (last is None or not last <= now < last + self.interval):
                self._poked_at[queue] = now
                due.append(queue)
            elif mode == "always":
                due.append(queue)
        return due
