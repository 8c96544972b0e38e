"""Track when the schedules in the settings were edited.

Settings have no modification time, so a starting scheduler could not tell a slot missed during downtime
from one that an edit placed in the past. Schedulers therefore store each entry's timing and the time it
took effect. The record is one signal in a reserved scope, which both storages can hold and transfer.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from django_belay.contract.cron import parse_schedule
from django_belay.contract.job import JSON
from django_belay.contract.names import CRON_SCOPE
from django_belay.exceptions import InvalidCron, NotSupportedByProfile
from django_belay.storage.base import CronRow, Storage

SIGNAL = "timings"
# An unchanged record is rewritten this often, so that it does not reach SIGNAL_TTL.
REFRESH = timedelta(hours=1)


@dataclass(slots=True, frozen=True)
class _Record:
    written_at: datetime
    entries: dict[str, tuple[JSON, datetime]]  # The timing and the time it took effect, by name.


class ScheduleEdits:
    """One scheduler's view of the stored record."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._known: dict[str, tuple[JSON, datetime]] = {}

    def sync(
        self, entries: Iterable[CronRow], last_slots: Mapping[str, datetime], now: datetime
    ) -> dict[str, datetime]:
        """Record the entries' timings, and return the time at which each took effect."""
        record = _read(self._storage)
        self._known = {
            entry.name: (
                _timing(entry),
                min(now, self._since(entry, record, last_slots.get(entry.name), now)),
            )
            for entry in entries
        }
        if record is None:
            is_outdated = bool(self._known)
        else:
            is_outdated = record.entries != self._known or now - record.written_at > REFRESH
        if is_outdated:
            _write(self._storage, self._known, now)
        return {name: since for name, (_, since) in self._known.items()}

    def _since(
        self, entry: CronRow, record: _Record | None, last: datetime | None, now: datetime
    ) -> datetime:
        # During a rolling deployment, workers with other settings overwrite the record.
        for source in (record.entries if record else {}, self._known):
            timing, since = source.get(entry.name, (None, now))
            if timing == _timing(entry):
                return since
        if entry.updated_at is not None and (record is None or entry.updated_at >= record.written_at):
            return entry.updated_at
        if record is None and last is not None and _has_slot(entry, last):
            return last
        return now


def record_edit(storage: Storage, entry: CronRow, now: datetime) -> None:
    """Record that a schedule in ``CRONS`` applies again from now, because its override was deleted."""
    if (record := _read(storage)) is not None:
        _write(storage, {**record.entries, entry.name: (_timing(entry), now)}, record.written_at)


def _timing(entry: CronRow) -> JSON:
    return [entry.expression, entry.timezone or "UTC", entry.catch_up or "latest", entry.paused]


def _has_slot(entry: CronRow, slot: datetime) -> bool:
    try:
        return next(parse_schedule(entry.expression, entry.timezone).until(slot), None) == slot
    except (InvalidCron, OverflowError, ValueError):
        return False


def _read(storage: Storage) -> _Record | None:
    signal = storage.find_signal([CRON_SCOPE], SIGNAL)
    if signal is None or signal.inserted_at is None:
        return None
    try:
        entries = {name: (timing, datetime.fromisoformat(since)) for name, timing, since in signal.payload}
    except (TypeError, ValueError):
        return None
    return _Record(signal.inserted_at, entries)


def _write(storage: Storage, entries: Mapping[str, tuple[JSON, datetime]], now: datetime) -> None:
    payload = [[name, timing, since.isoformat()] for name, (timing, since) in entries.items()]
    with suppress(NotSupportedByProfile):  # The scheduler reports that this profile has no schedules.
        storage.write_signal(CRON_SCOPE, SIGNAL, payload, now=now)
