"""Roll-ups: counters per period, queue and kind, which outlive the jobs that they describe."""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Protocol

import orjson

MINUTE: Final = 60
QUARTER: Final = 15 * MINUTE
HOUR: Final = 60 * MINUTE
DAY: Final = 24 * HOUR
#: How many seconds roll-ups are kept, by resolution. In every time zone, a day starts at a full quarter hour.
#: The two coarsest resolutions only reduce the number of rows to read for a long period.
RETENTION_S: Final = {
    MINUTE: 3 * HOUR,
    QUARTER: 3 * DAY,
    HOUR: 32 * DAY,
    6 * HOUR: 32 * DAY,
    3 * DAY: 32 * DAY,
}
#: How long a writer's last batch number is kept.
WRITER_TTL_S: Final = DAY
#: The queue or kind of a roll-up that holds the total of all queues or kinds.
TOTAL: Final = ""


class Rollup(NamedTuple):
    """The counters for the ``resolution`` seconds from the Unix time ``start``."""

    resolution: int
    start: int
    queue: str
    kind: str
    counts: dict[str, int]


class RollupStore(Protocol):
    """The storage for roll-ups. Its methods raise ``SchemaMissing`` if its tables do not exist yet."""

    def add(self, rollups: Iterable[Rollup], *, writer: str, batch: int, now: int) -> None:
        """Add distinct roll-ups to the stored ones, unless ``writer`` has already added this batch."""

    def read(
        self, periods: Sequence[tuple[int, int]], *, queue: str | None = None, kind: str | None = None
    ) -> list[Rollup]:
        """Return the roll-ups of the ``(resolution, start)`` periods. ``None`` matches all but ``TOTAL``."""

    def prune(self, *, now: int) -> int:
        """Delete one batch of roll-ups past their retention period and return the number deleted."""


def dump_rollups(rollups: Iterable[Rollup]) -> str:
    """Serialize roll-ups as a JSON array of arrays, so that one statement can write them all."""
    return orjson.dumps(list(rollups), default=tuple).decode()


def dump_cutoffs(now: int) -> str:
    """Serialize each resolution with the start of its oldest roll-up to keep."""
    return orjson.dumps([(resolution, now - kept_s) for resolution, kept_s in RETENTION_S.items()]).decode()


def load_rollups(rows: Iterable[tuple[int, int, str, str, str]]) -> list[Rollup]:
    return [Rollup(*row[:4], orjson.loads(row[4])) for row in rows]
