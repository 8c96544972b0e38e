"""What ended and what was spent lately, from where the models are read.

Each answer reads a bounded number of the newest rows by an index, and says how far back they reach.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.inspection.connection import index_connection
from django_belay.storage.journal.index.rows import instant_text
from django_belay.storage.journal.index.statements import statement
from django_belay.storage.journal.store.timestamps import floor_ms

#: Ends of each outcome that are read at most; some 30 ms of PostgreSQL's time.
MOST_ENDS: Final = 20_000
MOST_STEPS: Final = 20_000
MOST_SPENDERS: Final = 2_000
SLOTS: Final = 30


@dataclass(slots=True)
class QueueEnds:
    """How a queue's jobs ended, by slot of time, the newest slot last.

    ``failures`` are those of the whole time asked for, also where the slots cover less.
    """

    succeeded: list[int] = field(default_factory=lambda: [0] * SLOTS)
    failed: list[int] = field(default_factory=lambda: [0] * SLOTS)
    failures: int = 0


@dataclass(slots=True, kw_only=True, frozen=True)
class Ends:
    """What ended by queue, and the time that the slots cover."""

    queues: Mapping[str, QueueEnds]
    covered: timedelta


def recent_ends(*, now: datetime, within: timedelta) -> Ends:
    """How jobs ended within a time up to ``now``, in :data:`SLOTS` slots."""
    rows = _run("recent_ends", now=now, since=now - within, most=MOST_ENDS, slots=SLOTS)
    queues: defaultdict[str, QueueEnds] = defaultdict(QueueEnds)
    for queue, slot, succeeded, failed, _ in rows:
        found = queues[queue]
        found.failures += failed
        if slot >= 0:
            found.succeeded[slot] += succeeded
            found.failed[slot] += failed
    return Ends(queues=queues, covered=timedelta(seconds=rows[0][4]) if rows else within)


@dataclass(slots=True, kw_only=True, frozen=True)
class Spend:
    """What steps cost, by hour and in the order of time.

    ``covered`` is shorter than what was asked for where more steps had a price than are read.
    """

    usd_micros: list[int]
    tokens: list[int]
    covered: timedelta


def recent_spend(*, now: datetime, hours: int) -> Spend:
    """What was spent in each of the last hours."""
    since = now - timedelta(hours=hours)
    rows = _run("recent_spend", now=now, since=since, most=MOST_STEPS, slot_s=3600)
    usd_micros, tokens = [0] * hours, [0] * hours
    for slot, usd, count, _, _ in rows:
        usd_micros[min(slot, hours - 1)] += int(usd)
        tokens[min(slot, hours - 1)] += int(count)
    is_whole = sum(row[3] for row in rows) < MOST_STEPS
    reach = timedelta(hours=hours) if is_whole else timedelta(seconds=max(row[4] for row in rows))
    return Spend(usd_micros=usd_micros, tokens=tokens, covered=reach)


@dataclass(slots=True, frozen=True)
class Spender:
    """A kind of job and what its newest steps cost."""

    kind: str
    usd_micros: int
    tokens: int


def recent_spenders(*, now: datetime, within: timedelta, kinds: int = 3) -> list[Spender]:
    """The kinds whose steps cost most, the dearest first; of many steps the newest tell."""
    rows = _run("recent_spenders", now=now, since=now - within, most=MOST_SPENDERS, kinds=kinds)
    return [Spender(kind, int(usd), int(tokens)) for kind, usd, tokens in rows]


def _run(name: str, **params: Any) -> list[tuple[Any, ...]]:
    """A statement that both storages have, each in its own SQL."""
    journal = conf.get().journal
    if journal is None:
        storage: Any = storage_for_client().storage
        rows: list[tuple[Any, ...]] = storage.session.run(name, params)
        return rows
    texts = {
        key: instant_text(floor_ms(value)) for key, value in params.items() if isinstance(value, datetime)
    }
    with index_connection(journal).cursor() as cursor:
        cursor.execute(statement(name), {**params, **texts})
        return list(cursor.fetchall())
