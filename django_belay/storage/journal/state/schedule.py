"""Apply Store-v2 schedule records to the in-memory state of a schedule.

These schedules are created by Tay. The journal validates and preserves them, but doesn't run them.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TypeAlias

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v2 import (
    NonstandardScheduleState,
    OccurrenceDelivered,
    ScheduleAdvanced,
    ScheduleCancelled,
    ScheduleCheckpoint,
    ScheduleDefinition,
    ScheduleRegistered,
    ScheduleState,
)

ScheduleEvent: TypeAlias = (
    ScheduleRegistered
    | ScheduleAdvanced
    | ScheduleCancelled
    | OccurrenceDelivered
    | ScheduleCheckpoint
    | NonstandardScheduleState
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """The state of a schedule. ``revision`` is used for compare-and-set and is preserved by compaction."""

    schedule_id: str
    revision: int
    definition: ScheduleDefinition
    registered_at: int
    next_at: int
    last_at: int | None = None
    cancelled_at: int | None = None
    active_job_id: str | None = None
    active_job_ids: frozenset[str] = frozenset()
    membership_complete: bool = False
    #: The revision according to the first release of django-belay, which added 1 for every record.
    counted_revision: int = field(compare=False)


def advance(
    schedule: Schedule | None, event: ScheduleEvent, sequence: int, is_active: Callable[[str], bool]
) -> Schedule:
    """Validate a schedule record and return the updated schedule.

    Args:
        sequence: The record's sequence number, or 0 if unknown. Types 7 to 9 use it as the new revision.
        is_active: Returns whether a hexadecimal ID belongs to an unfinished job.
    """
    if schedule and type(event) is ScheduleCheckpoint and _repeats_revision(schedule, event):
        return schedule
    _check_revision(schedule, event)
    if isinstance(event, ScheduleCheckpoint | NonstandardScheduleState):
        return _restore(schedule, event)
    counted = event.expected_revision + 1
    revision = counted if isinstance(event, OccurrenceDelivered) else sequence or counted
    if isinstance(event, ScheduleRegistered):
        return Schedule(
            schedule_id=event.schedule_id,
            revision=revision,
            counted_revision=counted,
            definition=event.definition,
            registered_at=event.at,
            next_at=event.next_at,
        )
    assert schedule is not None
    schedule = replace(schedule, revision=revision, counted_revision=counted)
    if isinstance(event, ScheduleCancelled):
        return replace(schedule, cancelled_at=event.at)
    if schedule.cancelled_at is not None:
        raise journal_error("consumer_rejected", "cancelled_schedule", event.schedule_id)
    if event.due_at != schedule.next_at:
        raise journal_error("consumer_rejected", "due_conflict", event.schedule_id)
    schedule = replace(schedule, last_at=event.due_at, next_at=event.next_at)
    if isinstance(event, ScheduleAdvanced):
        return schedule
    latest = _as_hex(event.active_job_id)
    members = frozenset(item for item in (*schedule.active_job_ids, latest) if item and is_active(item))
    return replace(schedule, active_job_id=latest, active_job_ids=members)


def checkpoint(schedule: Schedule) -> ScheduleState:
    """Return the record that saves a schedule's state during compaction, keeping its revision."""
    return ScheduleState(
        active_job_id=schedule.active_job_id,
        active_job_ids=tuple(sorted(schedule.active_job_ids)),
        at=schedule.registered_at,
        cancelled_at=schedule.cancelled_at,
        definition=schedule.definition,
        expected_revision=0,
        last_at=schedule.last_at,
        membership_complete=schedule.membership_complete,
        next_at=schedule.next_at,
        registered_at=schedule.registered_at,
        revision=schedule.revision,
        schedule_id=schedule.schedule_id,
    )


def is_standard(schedule: Schedule | None, event: ScheduleEvent) -> bool:
    """Return whether Tay also accepts a record that :func:`advance` accepts."""
    return (
        event.expected_revision == (schedule.revision if schedule else 0)
        and not isinstance(event, NonstandardScheduleState)
        and not isinstance(getattr(event, "active_job_id", None), bytes)
    )


def _repeats_revision(schedule: Schedule, event: ScheduleCheckpoint) -> bool:
    """Return whether a checkpoint only confirms the current state, as in the first release."""
    expected = event.expected_revision
    return expected != schedule.revision and expected + 1 == event.revision == schedule.counted_revision


def _check_revision(schedule: Schedule | None, event: ScheduleEvent) -> None:
    if schedule is not None:
        current, counted = schedule.revision, schedule.counted_revision
    elif isinstance(event, NonstandardScheduleState):
        return  # In a base, this form expects the previous revision instead of 0.
    elif isinstance(event, ScheduleRegistered | ScheduleCheckpoint):
        current = counted = 0
    else:
        raise journal_error("consumer_rejected", "missing_schedule", event.schedule_id)
    if event.expected_revision not in (current, counted):
        raise journal_error(
            "consumer_rejected", "revision_conflict", event.schedule_id, event.expected_revision, current
        )


def _restore(previous: Schedule | None, event: ScheduleCheckpoint | NonstandardScheduleState) -> Schedule:
    """Rebuild a schedule from a record that contains its full state."""
    latest = _as_hex(getattr(event, "active_job_id", None))
    last_at = event.last_at
    if isinstance(event, NonstandardScheduleState):
        members, complete = frozenset(item.hex() for item in event.active_job_ids), event.membership_complete
        if last_at is not None and last_at >= event.next_at:
            last_at = None  # It is left from an earlier registration, and invalid in a standard record.
    elif isinstance(event, ScheduleState):
        members, complete = frozenset(event.active_job_ids), event.membership_complete
    elif previous is not None:
        members, complete = previous.active_job_ids, previous.membership_complete
    else:
        members, complete = frozenset([latest] if latest else []), False
    return Schedule(
        schedule_id=event.schedule_id,
        revision=event.revision,
        counted_revision=event.revision,
        definition=event.definition,
        registered_at=event.registered_at,
        next_at=event.next_at,
        last_at=last_at,
        cancelled_at=event.cancelled_at,
        active_job_id=latest,
        active_job_ids=members,
        membership_complete=complete,
    )


def _as_hex(job_id: str | bytes | None) -> str | None:
    return job_id.hex() if isinstance(job_id, bytes) else job_id
