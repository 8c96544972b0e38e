"""The due jobs that another worker could start now, and the limits that hold the others back (§6)."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from django_belay.contract.admission import MAX_COUNT, Room


@dataclass(slots=True, kw_only=True, frozen=True)
class Held:
    """A limit that holds due jobs back.

    Attributes:
        is_rate: Whether it is the rate limit rather than the limit on running jobs.
        key: The held key that has the most due jobs, or ``None`` for a limit on the whole queue.
        keys: The number of keys that it holds back.
        has_room: Whether it admits some of their jobs.
    """

    is_rate: bool
    key: str | None = None
    keys: int = 1
    has_room: bool = False


@dataclass(slots=True, kw_only=True, frozen=True)
class Backlog:
    """A number of jobs that could start, and since when the first of them has waited."""

    count: int = 0
    since: datetime | None = None
    held: tuple[Held, ...] = ()


def add_up(keys: Iterable[tuple[str | None, Backlog, Room]], empty: Room) -> Backlog:
    """Return a backlog from the due jobs and the room of each key. ``empty`` is the room of an idle key.

    A limit holds a key back if it has no room for all its due jobs, and is at least half used. A busy limit
    often has a little room at the moment when it is read.
    """
    found = sorted(keys, key=lambda item: (-item[1].count, item[0]))
    held = []
    for index, most in enumerate(empty):
        full = [(key, room[index]) for key, due, room in found if room[index] < min(due.count, most // 2 + 1)]
        if full and most < MAX_COUNT:
            has_room = any(room > 0 for _, room in full)
            held.append(Held(is_rate=bool(index), key=full[0][0], keys=len(full), has_room=has_room))
    open_keys = [(due, room.jobs) for _, due, room in found if room.jobs > 0]
    return Backlog(
        count=sum(min(due.count, room) for due, room in open_keys),
        since=min((due.since for due, _ in open_keys if due.since), default=None),
        held=tuple(held),
    )
