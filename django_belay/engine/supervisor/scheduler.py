"""Enqueue the jobs of cron schedules (§8.5).

Any number of schedulers may run, because the storage backend fires each slot (scheduled time) only once.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import batched
from typing import TypeAlias

from django_belay.contract.job import JSON, NewJob
from django_belay.engine.clock import Clock, LeadCheck
from django_belay.engine.enqueueing.former_keys import keep_former_keys
from django_belay.engine.telemetry import cron_log
from django_belay.exceptions import BelayError, InvalidCron, NotSupportedByProfile, Unavailable
from django_belay.parsing.cron import (
    CATCH_UP,
    ON_TIME,
    CatchUp,
    Interval,
    due_slots,
    get_timetable,
    parse_schedule,
)
from django_belay.parsing.cron.legacy import read_stored
from django_belay.records.key_conflicts import without_caller
from django_belay.records.reserved import CRON_SCOPE
from django_belay.storage.base import CronRow, ForeignCronRow, Inserted, Storage

#: Builds a schedule's job without its slot, or raises if the schedule is invalid.
JobBuilder: TypeAlias = Callable[[CronRow, datetime], NewJob]

# A timestamp this far in the future comes from a wrong clock rather than normal skew.
MAX_CLOCK_SKEW = timedelta(hours=1)
# The shortest wait between two ticks.
MIN_DELAY = timedelta(milliseconds=10)
# The most schedules that one transaction fires.
GROUP_SIZE = 200


TIMINGS_SIGNAL = "timings"
FIRST_RUNS_SIGNAL = "first runs"
# Unchanged records are rewritten at a scheduler's first tick and then this often, so that they are not pruned.
TIMINGS_REFRESH = timedelta(hours=1)


@dataclass(slots=True, kw_only=True, frozen=True)
class FiredSlot:
    """A scheduled time for which this scheduler enqueued a job."""

    name: str
    slot: datetime
    inserted: Inserted


@dataclass(slots=True)
class _Due:
    """A schedule with its ``last`` slot before this tick, and the ``slots`` that remain to be fired, oldest first."""

    entry: CronRow
    last: datetime | None
    slots: list[datetime]
    job: NewJob | None = None


def keep_storable(names: Iterable[object]) -> list[str]:
    """Return the names that a stored schedule can have. Looking up any other would be an error in the storage."""
    return [
        name
        for name in names
        if isinstance(name, str) and "\0" not in name and name.encode(errors="replace").decode() == name
    ]


def merge_entries(settings: Mapping[str, CronRow], rows: Iterable[CronRow]) -> dict[str, CronRow]:
    """Return all schedules by name, including paused ones, with stored rows overriding the settings.

    A row without a time zone or catch-up policy, as other SDKs write it, inherits those from the settings.
    A pause row whose schedule has left the settings counts as paused.
    """
    merged = dict(settings)
    for row in rows:
        base = settings.get(row.name)
        if (expression := read_stored(row.expression)) != row.expression:
            row = replace(row, expression=expression)
        if row.is_pause_row and base:
            row = replace(base, paused=row.paused, updated_at=row.updated_at)
        elif row.is_pause_row:
            row = replace(row, paused=True, opts={})
        elif base:
            row = replace(row, timezone=row.timezone or base.timezone, catch_up=row.catch_up or base.catch_up)
        merged[row.name] = row
    return merged


class Scheduler:
    """Enqueues the jobs of schedules that are due.

    Args:
        build: Builds a schedule's job.
        is_external: Returns whether a schedule is left to another SDK.
        settings: The schedules defined in the settings, by name.
        interval_s: The longest time between calls of ``tick()``. Slots between two ticks count as on time.
    """

    def __init__(
        self,
        *,
        storage: Storage,
        clock: Clock,
        build: JobBuilder,
        is_external: Callable[[CronRow], bool] = lambda _: False,
        settings: Mapping[str, CronRow] | None = None,
        interval_s: float = 20.0,
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._build = build
        self._is_external = is_external
        self._settings = dict(settings or {})
        self._interval = timedelta(seconds=interval_s)
        self._ticked_at: datetime | None = None
        self._lead_check = LeadCheck(clock, storage.read_clock)
        self._edits = ScheduleEdits(storage)
        self._edited_at: dict[str, datetime] = {}
        self._first_runs_since: datetime | None = None
        # The time up to which each schedule's slots have been fired or skipped.
        self._handled_until: dict[str, datetime] = {}
        # Each schedule as it was at the previous tick.
        self._seen: dict[str, CronRow] = {}
        # The last error logged for each schedule, to avoid repeating it.
        self._logged: dict[str, str] = {}
        self._external: set[str] = set()
        # The next slot of each active interval schedule, as of the previous tick.
        self._upcoming: list[datetime] = []

    def tick(self) -> None:
        """Fire the due slots, but not future ones if this node's clock is ahead. That would delay the schedule."""
        self._lead_check.run()
        self.fire_due()

    def skip_first_runs(self) -> None:
        """Start the schedules that have never fired from now, without catching up."""
        self._ticked_at = self._clock.now()

    def get_delay_s(self) -> float:
        """Return the time until the next tick, which is early if an interval schedule is due before it."""
        now = self._clock.now()
        return min([self._interval, *(max(slot - now, MIN_DELAY) for slot in self._upcoming)]).total_seconds()

    def fire_due(self, now: datetime | None = None) -> list[FiredSlot]:
        """Fire the slots since the last tick, and missed slots according to each catch-up policy.

        An invalid schedule is logged once and does not affect the others.

        Raises:
            Unavailable: Storage is unavailable or a transaction blocks an insert. The next tick retries.
        """
        now = now or self._clock.now()
        entries = merge_entries(self._settings, self._storage.list_crons())
        last_slots = self._storage.last_cron_slots(keep_storable(entries))
        self._edited_at = self._edits.sync((entries[name] for name in self._settings), last_slots, now)
        entries = self._skip_external(entries)
        if entries.keys() - last_slots.keys():
            max_age = TIMINGS_REFRESH if self._first_runs_since else timedelta(0)
            self._first_runs_since = track_first_runs(self._storage, now, max_age=max_age)
        self._forget_all_but(entries)
        self._upcoming = []
        due = []
        for entry in entries.values():
            last = last_slots.get(entry.name)
            try:
                if slots := self._find_slots(entry, last, now):
                    due.append(_Due(entry, last, slots))
                else:
                    self._finish(entry, last, now)
            except Exception as error:
                self._log_error(entry.name, error)
        fired = self._fire_all(due, now)
        self._ticked_at = now
        return fired

    def _find_slots(self, entry: CronRow, last: datetime | None, now: datetime) -> list[datetime]:
        if entry.paused:
            self._handled_until[entry.name] = now  # Slots that pass during a pause are not caught up.
            return []
        if _is_ahead(last, now):
            self._log_once(
                entry.name,
                f"will not run until after {last}, because it was last fired by a clock set in the future.",
            )
        since = self._handled_until.setdefault(entry.name, self._initial_time(entry, last, now))
        since = max(since, self._effective_since(entry, now), self._edited_at.get(entry.name, since))
        newest, _ = get_timetable(entry.expression, entry.timezone).around(now)
        catch_up = _catch_up(entry)
        if newest is None or newest <= since:
            return []
        # The newest slot is kept even if it has a job. If another SDK fired it, this records it as the schedule's
        # last slot, which prevents a duplicate after the job is pruned.
        if newest == last:
            return [newest]
        schedule = parse_schedule(entry.expression, entry.timezone)
        slots = due_slots(
            schedule, since=since, on_time_since=self._on_time_since(now), now=now, catch_up=catch_up
        )
        return [slot for slot in slots if last is None or slot > last or slot == slots[-1]]

    def _fire_all(self, due: Sequence[_Due], now: datetime) -> list[FiredSlot]:
        """Fire schedules in groups. The halves of a group that fails wait for the other groups."""
        fired: list[FiredSlot] = []
        blocked: Unavailable | None = None
        groups = deque(batched(due, GROUP_SIZE, strict=False))
        while groups:
            group = groups.popleft()
            try:
                self._fire_group(group, fired, now)
            except Exception as error:
                if isinstance(error, Unavailable):
                    # An open transaction may hold a job's unique key. Continue with the other schedules,
                    # unless read_clock() shows that storage is unavailable.
                    self._storage.read_clock()
                left = tuple(one for one in group if one.slots)
                if len(left) > 1:
                    groups += left[: len(left) // 2], left[len(left) // 2 :]
                elif isinstance(error, Unavailable):
                    blocked = error
                elif left:
                    self._log_error(left[0].entry.name, error)
        if blocked is not None:
            raise blocked
        return fired

    def _fire_group(self, group: Sequence[_Due], fired: list[FiredSlot], now: datetime) -> None:
        """Fire the next slot of each schedule in one transaction, until none is left, and add them to ``fired``."""
        # Other schedulers may have fired these slots during this tick.
        records = self._storage.list_cron_records(keep_storable(one.entry.name for one in group))
        for one in group:
            recorded, _ = records.get(one.entry.name, (None, None))
            if recorded is not None:
                self._pass_slots(one, recorded, now)
        while jobs := [(one, job) for one in group if one.slots and (job := self._build_next(one, now))]:
            rows = keep_former_keys(without_caller([job for _, job in jobs]), self._storage)
            for (one, _), inserted in zip(jobs, self._storage.fire_crons(rows, now=now), strict=True):
                if inserted is not None:
                    fired.append(FiredSlot(name=one.entry.name, slot=one.slots[0], inserted=inserted))
                    _log_fired(one.entry, one.slots[0], inserted)
                self._pass_slots(one, one.slots[0], now)

    def _build_next(self, due: _Due, now: datetime) -> NewJob | None:
        """Return the job of a schedule's next slot. If the schedule is invalid, leave it to the next tick."""
        try:
            due.job = due.job or self._build(due.entry, now)
        except Unavailable:
            raise
        except Exception as error:
            self._log_error(due.entry.name, error)
            due.slots = []
            return None
        return replace(due.job, cron_name=due.entry.name, cron_slot=due.slots[0])

    def _pass_slots(self, due: _Due, until: datetime, now: datetime) -> None:
        if until >= due.slots[-1]:
            self._handled_until[due.entry.name] = due.slots[-1]
            self._finish(due.entry, due.last, now)
        due.slots = [slot for slot in due.slots if slot > until]

    def _finish(self, entry: CronRow, last: datetime | None, now: datetime) -> None:
        """Note that a schedule has no more slots in this tick."""
        self._seen[entry.name] = entry
        if not entry.paused and isinstance(
            schedule := parse_schedule(entry.expression, entry.timezone), Interval
        ):
            self._upcoming.append(next(schedule.after(now)))
        if not _is_ahead(last, now):
            self._logged.pop(entry.name, None)

    def _initial_time(self, entry: CronRow, last: datetime | None, now: datetime) -> datetime:
        """Return the time from which to fire a schedule that this scheduler has not seen before.

        The caller also skips the slots before the schedule's creation, so a first run can be caught up only if
        that time is known. Another SDK may have fired its own schedule, and pruned the job since.
        """
        if last is not None:
            return last
        is_dated = entry.name in self._edited_at or _changed_at(entry, now) == entry.updated_at
        tracked_since = self._first_runs_since if is_dated and not isinstance(entry, ForeignCronRow) else None
        return min(self._ticked_at or tracked_since or now, now)

    def _effective_since(self, entry: CronRow, now: datetime) -> datetime:
        """Return when the schedule's timing took effect, ignoring edits that changed only its job."""
        seen = self._seen.get(entry.name)
        return _changed_at(entry if seen is None or not _is_job_edited(seen, entry) else seen, now)

    def _on_time_since(self, now: datetime) -> datetime:
        since = now - ON_TIME
        ticked_at = self._ticked_at
        if ticked_at is None or now - ticked_at > 2 * self._interval:
            return since
        return min(since, ticked_at)

    def _skip_external(self, entries: Mapping[str, CronRow]) -> dict[str, CronRow]:
        """Return the schedules that don't belong to another SDK, and log each of the others once."""
        external = {name for name, entry in entries.items() if self._is_external(entry)}
        for name in sorted(external - self._external):
            cron_log.info(
                "Skipping schedule %r: another SDK stored it, and kind %r is not registered.",
                name,
                entries[name].kind,
            )
        self._external = external
        return {name: entry for name, entry in entries.items() if name not in external}

    def _forget_all_but(self, entries: Mapping[str, CronRow]) -> None:
        self._handled_until = {name: at for name, at in self._handled_until.items() if name in entries}
        self._seen = {name: entry for name, entry in self._seen.items() if name in entries}
        self._logged = {name: text for name, text in self._logged.items() if name in entries}

    def _log_error(self, name: str, error: Exception) -> None:
        if isinstance(error, BelayError):
            self._log_once(name, f"was skipped: {error}")
        else:
            self._log_once(name, f"was skipped: {type(error).__name__}: {error}", error)

    def _log_once(self, name: str, text: str, error: Exception | None = None) -> None:
        if self._logged.get(name) == text:
            return
        self._logged[name] = text
        cron_log.error("Schedule %.80r %s", name, text, exc_info=error, extra={"belay_cron": name})


def _is_ahead(timestamp: datetime | None, now: datetime) -> bool:
    return timestamp is not None and timestamp > now + MAX_CLOCK_SKEW


def _changed_at(entry: CronRow, now: datetime) -> datetime:
    """Return when the schedule was created, edited or resumed. Earlier slots must not fire."""
    changed_at = entry.updated_at
    if changed_at is None or _is_ahead(changed_at, now):
        return now - timedelta(days=36500)
    return changed_at


def _is_job_edited(before: CronRow, entry: CronRow) -> bool:
    """Return whether only the schedule's job changed. A new timestamp alone means a pause and resume."""
    unedited = replace(before, updated_at=entry.updated_at)
    job = {"kind": entry.kind, "input": entry.input, "opts": entry.opts}
    return unedited != entry == replace(unedited, **job)


def _catch_up(entry: CronRow) -> CatchUp:
    if entry.catch_up is None:
        return "latest"
    if entry.catch_up not in CATCH_UP:
        raise InvalidCron(f"catch_up must be one of {', '.join(CATCH_UP)}, got {entry.catch_up!r:.40}.")
    return entry.catch_up


def _log_fired(entry: CronRow, slot: datetime, inserted: Inserted) -> None:
    cron_log.debug(
        "Schedule %r fired for %s: job %s%s.",
        entry.name,
        slot,
        inserted.job_id,
        " (an existing job with the same unique key)" if inserted.duplicate else "",
        extra={"belay_cron": entry.name, "belay_job_id": inserted.job_id, "belay_kind": entry.kind},
    )


@dataclass(slots=True, frozen=True)
class _Timings:
    written_at: datetime
    entries: dict[str, tuple[JSON, datetime]]  # The timing and the time it took effect, by name.


class ScheduleEdits:
    """Tracks when the schedules in the settings were edited.

    Settings have no modification time, so a starting scheduler could not tell a slot missed during downtime
    from one that an edit placed in the past. Schedulers therefore store each entry's timing and the time it
    took effect. The record is one signal in a reserved scope, which both storages can hold and transfer.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._known: dict[str, tuple[JSON, datetime]] = {}
        self._has_synced = False

    def sync(
        self, entries: Iterable[CronRow], last_slots: Mapping[str, datetime], now: datetime
    ) -> dict[str, datetime]:
        """Record the entries' timings, and return the time at which each took effect."""
        record = _read_timings(self._storage)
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
            is_outdated = record.entries != self._known or now - record.written_at > TIMINGS_REFRESH
        if is_outdated or (self._known and not self._has_synced):
            _write_timings(self._storage, self._known, now)
        self._has_synced = True
        return {name: since for name, (_, since) in self._known.items()}

    def _since(
        self, entry: CronRow, record: _Timings | None, last: datetime | None, now: datetime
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
    """Record that a schedule in the settings applies from now, because its stored row was deleted."""
    if (record := _read_timings(storage)) is not None:
        _write_timings(storage, {**record.entries, entry.name: (_timing(entry), now)}, record.written_at)


def track_first_runs(storage: Storage, now: datetime, *, max_age: timedelta = timedelta.max) -> datetime:
    """Return the time from which schedules that have never fired catch up. The first call records it.

    Earlier releases skipped such slots, and an upgrade must not fire them. A record as old as ``max_age`` is
    rewritten, so that it is not pruned.
    """
    signal, since = storage.find_signal([CRON_SCOPE], FIRST_RUNS_SIGNAL), now
    if signal is not None and signal.inserted_at is not None:
        with suppress(TypeError, ValueError):
            since = min(datetime.fromisoformat(signal.payload), now)
            if abs(now - signal.inserted_at) < max_age:
                return since
    with suppress(NotSupportedByProfile):
        storage.write_signal(CRON_SCOPE, FIRST_RUNS_SIGNAL, since.isoformat(), now=now)
    return since


def find_missed_slots(
    storage: Storage, entries: Iterable[tuple[CronRow, datetime | None]], until: datetime
) -> dict[str, datetime]:
    """Return the latest slot up to ``until`` of each valid schedule, given with its last slot, if it was not fired.

    Slots from before a schedule had its current timing were not missed.
    """
    record, missed = _read_timings(storage), {}
    for entry, last in entries:
        if gap := _find_gap(entry, record, last, until):
            _, missed[entry.name] = gap
    return missed


def date_edit(storage: Storage, before: CronRow, after: CronRow, now: datetime) -> datetime:
    """Return the ``updated_at`` of an edited schedule.

    No slot before that time fires, so an edit that keeps the timing is dated before any slots that are still due.
    """
    if before.paused or _timing(before) != _timing(after):
        return now
    last = storage.last_cron_slots([before.name]).get(before.name)
    # Another SDK may have fired a slot and pruned its job.
    if last is None and isinstance(before, ForeignCronRow):
        return now
    with suppress(InvalidCron):
        if gap := _find_gap(before, _read_timings(storage), last, now):
            return gap[0]
    return now


def _find_gap(
    entry: CronRow, record: _Timings | None, last: datetime | None, until: datetime
) -> tuple[datetime, datetime] | None:
    """If a slot is due by ``until``, return the time after which no slot has fired, and the latest due slot."""
    timing, since = (record.entries if record else {}).get(entry.name, (None, None))
    if timing != _timing(entry):  # No scheduler has recorded this timing, so the last slot must fit it.
        since = last if last is not None and _has_slot(entry, last) else None
    if since is None and entry.updated_at is None:
        return None
    start = max(filter(None, (since, last, entry.updated_at)))
    slot, _ = get_timetable(entry.expression, entry.timezone).around(until)
    return (start, slot) if slot is not None and slot > start else None


def _timing(entry: CronRow) -> JSON:
    return [entry.expression, entry.timezone or "UTC", entry.catch_up or "latest", entry.paused]


def _has_slot(entry: CronRow, slot: datetime) -> bool:
    try:
        return get_timetable(entry.expression, entry.timezone).around(slot)[0] == slot
    except InvalidCron, OverflowError, ValueError:
        return False


def _read_timings(storage: Storage) -> _Timings | None:
    signal = storage.find_signal([CRON_SCOPE], TIMINGS_SIGNAL)
    if signal is None or signal.inserted_at is None:
        return None
    try:
        entries = {name: (timing, datetime.fromisoformat(since)) for name, timing, since in signal.payload}
    except TypeError, ValueError:
        return None
    return _Timings(signal.inserted_at, entries)


def _write_timings(storage: Storage, entries: Mapping[str, tuple[JSON, datetime]], now: datetime) -> None:
    payload = [[name, timing, since.isoformat()] for name, (timing, since) in entries.items()]
    with suppress(NotSupportedByProfile):  # The scheduler reports that this profile has no schedules.
        storage.write_signal(CRON_SCOPE, TIMINGS_SIGNAL, payload, now=now)
