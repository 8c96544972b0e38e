"""Recent job outcomes, for the admin overview.

The query reads a limited number of the newest rows, so a result may cover less time than was requested.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.inspection.connection import index_connection
from django_belay.storage.journal.index.rows import format_sqlite_timestamp
from django_belay.storage.journal.index.statements import statement
from django_belay.storage.journal.store.timestamps import floor_ms

#: The maximum number of finished jobs to read per outcome, which takes about 30 ms on PostgreSQL.
MAX_OUTCOMES: Final = 10_000
SLOTS: Final = 30


@dataclass(slots=True)
class QueueOutcomes:
    """A queue's succeeded and failed jobs per time slot, oldest slot first."""

    succeeded: list[int] = field(default_factory=lambda: [0] * SLOTS)
    failed: list[int] = field(default_factory=lambda: [0] * SLOTS)


@dataclass(slots=True, kw_only=True, frozen=True)
class RecentOutcomes:
    """Job outcomes by queue, and the period that their time slots cover."""

    queues: Mapping[str, QueueOutcomes]
    covered: timedelta


def recent_outcomes(*, now: datetime, within: timedelta) -> RecentOutcomes:
    """Count the jobs that finished in the period ``within`` before ``now``, by queue and time slot."""
    rows = _run("recent_outcomes", now=now, since=now - within, most=MAX_OUTCOMES, slots=SLOTS)
    queues: defaultdict[str, QueueOutcomes] = defaultdict(QueueOutcomes)
    for queue, slot, succeeded, failed, _ in rows:
        queues[queue].succeeded[slot] += succeeded
        queues[queue].failed[slot] += failed
    return RecentOutcomes(queues=queues, covered=timedelta(seconds=rows[0][4]) if rows else within)


def _run(name: str, **params: Any) -> list[tuple[Any, ...]]:
    """Run the named SQL statement on PostgreSQL or on the journal's index, depending on the backend."""
    journal = conf.get().journal
    if journal is None:
        storage: Any = storage_for_client().storage
        rows: list[tuple[Any, ...]] = storage.session.run(name, params)
        return rows
    timestamps = {
        key: format_sqlite_timestamp(floor_ms(value))
        for key, value in params.items()
        if isinstance(value, datetime)
    }
    with index_connection(journal).cursor() as cursor:
        cursor.execute(statement(name), {**params, **timestamps})
        return list(cursor.fetchall())
