"""The classes that make a Celery scheduler continue where another worker's has stopped."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from celery.beat import ScheduleEntry, Scheduler

from django_belay.contrib.celery import _compat, beat
from django_belay.contrib.celery.current import scheduled_enqueue
from django_belay.engine.telemetry import cron_log

if TYPE_CHECKING:
    from django_belay.contrib.celery.beat_history import History

#: The time until an entry whose schedule has raised is asked again.
RETRY_S = 60.0


class HostedMixin:
    """A mixin for a scheduler class that takes each entry's last run from a ``History``, and adds to it."""

    history: History
    schedule: dict[str, ScheduleEntry]
    #: Celery would connect to the broker to create a producer.
    producer = None

    def populate_heap(self, *args: Any, **kwargs: Any) -> None:
        self.history.restore_all(self.schedule)
        super().populate_heap(*args, **kwargs)  # type: ignore[misc]

    def is_due(self, entry: ScheduleEntry) -> tuple[bool, float]:
        self.history.restore(entry)
        is_due, delay_s = super().is_due(entry)  # type: ignore[misc]
        if is_due and (times := self.history.find_times(entry)):
            now = datetime.now(UTC)  # Celery would count an interval from now, and so drift.
            delay_s = (next(times.after(now), now) - now).total_seconds()
        return is_due, delay_s

    def reserve(self, entry: ScheduleEntry) -> ScheduleEntry:
        self.history.reserve(entry)
        return super().reserve(entry)  # type: ignore[misc]

    def catch_up(self) -> None:
        """Count the runs that other hosts have made in the scheduler's own records."""
        for entry in filter(self.history.has_uncounted_run, list(self.schedule.values())):
            super().reserve(entry)  # type: ignore[misc]
        _compat.reorder_entries(self)

    def sync(self) -> None:
        if not self.history.is_interrupted:
            super().sync()  # type: ignore[misc]

    def apply_entry(self, entry: ScheduleEntry, *args: Any, **kwargs: Any) -> Any:
        return self._fire(super().apply_entry, entry, *args, **kwargs)  # type: ignore[misc]

    def apply_async(self, entry: ScheduleEntry, *args: Any, **kwargs: Any) -> Any:
        """Some schedulers, such as RedBeat, call this instead of ``apply_entry()``."""
        return self._fire(super().apply_async, entry, *args, **kwargs)  # type: ignore[misc]

    def _fire(self, send: Callable[..., Any], entry: ScheduleEntry, *args: Any, **kwargs: Any) -> Any:
        if scheduled_enqueue.get() is not None:
            return send(entry, *args, **kwargs)
        if not self.history.may_fire(entry):
            if kwargs.get("advance", send.__name__ == "apply_async"):
                super().reserve(entry)  # type: ignore[misc]
            return None
        with self.history.firing(entry):
            return send(entry, *args, **kwargs)


class SafeEntry(ScheduleEntry):  # type: ignore[misc]
    """An entry whose schedule can raise without stopping the others, as in Celery 5.7."""

    def is_due(self) -> Any:
        try:
            return super().is_due()
        except Exception:
            cron_log.exception("The schedule of the beat_schedule entry %r raised an exception.", self.name)
            return False, RETRY_S


class DefaultScheduler(Scheduler):  # type: ignore[misc]
    """Replaces Celery's default scheduler, which keeps the last runs in a file on one machine."""

    Entry = SafeEntry

    def setup_schedule(self) -> None:
        for name, entry in beat.get_entries(self.app).items():
            try:
                if entry.get("enabled", True):
                    self.add(**beat.to_entry_fields(name, entry))
            except Exception as error:
                cron_log.error(
                    "The beat_schedule entry %r does not run. %s", name, beat.describe_error(error)
                )
