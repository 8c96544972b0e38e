"""Record the runs of a Celery scheduler's entries in the job storage, so that none is lost or repeated.

A run is a slot of the schedule with the entry's name, stored atomically with its job. A signal holds what
slots cannot: since when each entry has had its timing, and runs that enqueued no job.
"""

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from celery import Celery
from celery.beat import ScheduleEntry
from celery.utils.time import maybe_make_aware
from django.apps import apps

from django_belay import conf
from django_belay._api import enqueue
from django_belay.contract.job import NewJob
from django_belay.contrib.celery import beat
from django_belay.contrib.celery.beat_timing import describe_timing, find_timing
from django_belay.contrib.celery.current import scheduled_enqueue
from django_belay.engine.supervisor.scheduler import TIMINGS_REFRESH, keep_storable
from django_belay.engine.telemetry import cron_log
from django_belay.exceptions import Unavailable
from django_belay.parsing.cron import Interval, Schedule, parse_schedule
from django_belay.records.reserved import BEAT_RUN, CRON_SCOPE
from django_belay.storage.base import Storage

ENTRIES_SIGNAL = "beat entries"
RETRY_S = 0.5


class Known(NamedTuple):
    """An entry's timing, and the time up to which its runs need not be made."""

    timing: str
    since: datetime


class History:
    """The last run of each entry, as known to the worker that hosts the scheduler.

    Attributes:
        is_interrupted: The worker stopped before it could store a run that the scheduler has counted.
    """

    def __init__(self, app: Celery, storage: Storage, stopping: threading.Event) -> None:
        self._app = app
        self._storage = storage
        self._stopping = stopping
        self._slots: dict[str, datetime] = {}
        # Whether a stored schedule has the name of each entry that the scheduler has shown.
        self._is_stored: dict[str, bool] = {}
        self._reserved: dict[str, tuple[datetime, bool]] = {}
        self._reported: set[str] = set()
        signal = storage.find_signal([CRON_SCOPE], ENTRIES_SIGNAL)
        self._is_first_host = self._is_upgrade = signal is None
        self.is_interrupted = False
        rows = signal.payload if signal else ()
        self._known = {name: Known(timing, datetime.fromisoformat(since)) for name, timing, since in rows}
        self._saved: tuple[dict[str, Known], datetime] | None = None
        self._read(self._known)

    def refresh(self) -> bool:
        """Read the entries' slots and stored schedules again. Return whether another scheduler has fired an entry."""
        before = dict(self._slots)
        self._read(self._is_stored)
        return any(self._slots.get(name) != before.get(name) for name in self._known)

    def _watch(self, name: str) -> None:
        if name not in self._is_stored:
            self._read([name])

    def _read(self, entries: Iterable[str]) -> None:
        names = list(entries)
        storable = keep_storable(names)
        slots = self._storage.last_cron_slots(storable)
        stored = {row.name for row in self._storage.find_crons(storable)}
        for name in names:
            self._is_stored[name] = name in stored
            self._slots.pop(name, None)
        self._slots.update(slots)
        for name in stored:  # Runs that a pause or a stored schedule replaces are not made up for.
            self._known.pop(name, None)

    def save(self) -> None:
        now = conf.clock().now()
        if self._saved is None or self._saved[0] != self._known or now - self._saved[1] > TIMINGS_REFRESH:
            rows = [[name, timing, since.isoformat()] for name, (timing, since) in self._known.items()]
            self._storage.write_signal(CRON_SCOPE, ENTRIES_SIGNAL, rows, now=now)
            self._saved = dict(self._known), now

    def has_uncounted_run(self, entry: ScheduleEntry) -> bool:
        """Return whether the previous host made an entry's first run without counting it, as for ``one_off``."""
        known, slot = self._known.get(entry.name), self._slots.get(entry.name)
        is_same = known is not None and known.timing == describe_timing(entry.schedule)
        return bool(is_same and known and slot and slot > known.since and not entry.total_run_count)

    def restore_all(self, entries: Mapping[str, ScheduleEntry]) -> None:
        self._is_stored = {name: is_stored for name, is_stored in self._is_stored.items() if name in entries}
        self._read(entries.keys() - self._is_stored.keys())
        for entry in entries.values():
            self.restore(entry)
        self._is_upgrade = False
        self._known = {name: known for name, known in self._known.items() if name in entries}

    def restore(self, entry: ScheduleEntry) -> None:
        """Set an entry's ``last_run_at``. A new or edited entry starts from the scheduler's own value."""
        self._watch(entry.name)
        name, timing, slot = entry.name, describe_timing(entry.schedule), self._slots.get(entry.name)
        known = self._known.get(name)
        if known is None or known.timing != timing:
            # Earlier releases recorded only slots.
            is_upgrade = self._is_upgrade and not entry.total_run_count and not self._is_replaced(name)
            known = Known(timing, slot if slot and is_upgrade else maybe_make_aware(entry.last_run_at))
            if not self._is_replaced(name):
                self._known[name] = known
        last = max(known.since, slot or known.since)
        if isinstance(times := self.find_times(entry), Interval):
            last = next(times.until(last))
        entry.last_run_at = last.astimezone(self._app.timezone)

    def find_times(self, entry: ScheduleEntry) -> Schedule | Interval | None:
        """Return an entry's times, if they are fixed. Intervals in the settings run at their multiples."""
        times = parse_schedule(*timing) if (timing := find_timing(entry.schedule)) else None
        return (
            None if isinstance(times, Interval) and entry.name not in self._app.conf.beat_schedule else times
        )

    def reserve(self, entry: ScheduleEntry) -> None:
        """Choose the slot of an entry that is due, and note whether every scheduler would choose the same."""
        now, times = datetime.now(UTC), self.find_times(entry)
        slot = next(times.until(now), None) if times else None
        if slot is not None and slot > maybe_make_aware(entry.last_run_at):
            self._reserved[entry.name] = slot, True
        else:
            # Slots are whole milliseconds. One that preceded the due time would leave the entry due.
            self._reserved[entry.name] = now + timedelta(microseconds=-now.microsecond % 1000), False

    def may_fire(self, entry: ScheduleEntry) -> bool:
        """Return whether to send a due entry's task."""
        self._watch(entry.name)
        if self._is_replaced(entry.name):
            return False
        if problem := beat.find_task_problem(self._app, entry.task):
            if entry.name not in self._reported:
                self._reported.add(entry.name)
                cron_log.error("The schedule %r does not run. %s", entry.name, problem)
        elif not self._was_imported(entry):
            return True
        self._pass_over(entry, datetime.now(UTC))
        return False

    def _is_replaced(self, name: str) -> bool:
        return self._is_stored[name] or name in conf.get().crons

    def _was_imported(self, entry: ScheduleEntry) -> bool:
        if not (apps.is_installed("django_celery_beat") and hasattr(entry, "model")):
            return False
        from django_belay.contrib.celery.beat_rows import was_enqueued_by_import

        return was_enqueued_by_import(self._storage, entry.model, is_first_host=self._is_first_host)

    @contextmanager
    def firing(self, entry: ScheduleEntry) -> Iterator[None]:
        """Enqueue the tasks that the block sends as one run of an entry, unless that run has been made."""
        won: list[bool] = []

        def enqueue_job(job: NewJob) -> None:
            if not won:
                won.append(self._fire(entry.name, job))
            elif won[0]:  # A scheduler can send a task for each tenant, for example.
                enqueue.insert_many([replace(job, cron_name=entry.name)], conf.clock().now())

        with scheduled_enqueue.set(enqueue_job):
            yield
            # The task may have gone to the broker, or a lock or an error kept it from being sent.
            if not won and not self.is_interrupted:
                self._pass_over(entry, datetime.now(UTC))

    def _fire(self, name: str, job: NewJob) -> bool:
        """Insert a run's job. Wait out an outage, because the scheduler already counts the run as made."""
        slot, is_fixed = self._reserved.pop(name, (datetime.now(UTC), False))
        job = replace(job, cron_name=name, cron_slot=slot)
        if not is_fixed:
            # A host that has been replaced would choose another slot, but it knows the same previous one.
            previous = int(self._slots[name].timestamp() * 1000) if name in self._slots else ""
            job = replace(job, unique_key=f"{BEAT_RUN}{previous}:{name}")
        while True:
            try:
                self.save()
                [inserted] = self._storage.fire_crons([job], now=conf.clock().now())
                break
            except Unavailable:
                if self._stopping.wait(RETRY_S):
                    self.is_interrupted = True
                    raise
        self._slots[name] = max(slot, self._slots.get(name, slot))
        return inserted is not None and not inserted.duplicate

    def _pass_over(self, entry: ScheduleEntry, now: datetime) -> None:
        self._known[entry.name] = Known(describe_timing(entry.schedule), now)
