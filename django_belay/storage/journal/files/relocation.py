"""Update the in-memory state incrementally after compaction switches to a new generation.

The state refers to finished jobs by the locations of their records. Each job is read from the old
generation until its location has been updated.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Frame, Operation, Row
from django_belay.storage.journal.format.payloads import decode_payload
from django_belay.storage.journal.state.finished import pack_position, shift_position
from django_belay.storage.journal.state.rows import JobEffect, read_effects
from django_belay.storage.journal.state.store_state import StoreState

from .delta import CompactedBase, Delta
from .retained import Selection

# Use large batches, because each batch copies the IDs of all remaining jobs.
_BATCH_SIZE: Final = 2048


def drop_expired(state: StoreState, selection: Selection) -> Iterator[None]:
    """Remove expired jobs and their table rows from the state, yielding between batches."""
    expired = sorted(selection.expired | selection.expired_extended)
    for start in range(0, len(expired), _BATCH_SIZE):
        batch = expired[start : start + _BATCH_SIZE]
        for job_id in batch:
            for table in ("jobs", "results", "extended"):
                state.drop_entry(table, job_id)
        if selection.pruner is not None:
            selection.pruner.forget(set(batch))
        yield
    for table, key in selection.dropped:
        state.drop_entry(f"tables.{table}", key)
        yield


def relocate(
    state: StoreState, base: CompactedBase, delta: Delta, locations: list[int], prior_segments: int
) -> Iterator[None]:
    """Point each state entry at the new generation, yielding after each. Concurrent changes are kept.

    Args:
        locations: The location of each ``delta`` record in the new tail.
        prior_segments: The number of segments in earlier generations, which is added to each location.
    """
    row_locations: dict[bytes, list[int]] = {}
    for job_id, position in zip(base.keys["jobs"], base.locations["jobs"], strict=True):
        state.move_job(job_id, shift_position(position, prior_segments))
        yield
    for job_id, position in zip(base.keys["results"], base.locations["results"], strict=True):
        state.move_result(job_id, shift_position(position, prior_segments))
        yield
    for kind, schema, payload, position in _iter_committed(delta, locations):
        if (kind, schema) == (8, 1):
            if payload[16] == 1:
                state.move_job(payload[:16], shift_position(position, prior_segments))
        else:
            item = decode_payload(kind, schema, payload, "tail")
            if isinstance(item, ResultRecorded):
                state.move_result(item.job_id, shift_position(position, prior_segments))
            elif isinstance(item, Row):
                row_locations[item.job_id] = [position]
            elif isinstance(item, Operation):
                _track_operation(base, item, position, row_locations)
        yield
    for job_id, position in zip(base.keys["extended"], base.locations["extended"], strict=True):
        _move_row(state, job_id, row_locations.pop(job_id, [position]), prior_segments)
        yield
    for job_id, positions in row_locations.items():
        _move_row(state, job_id, positions, prior_segments)
        yield


def _move_row(state: StoreState, job_id: bytes, positions: list[int], prior_segments: int) -> None:
    moved = tuple(shift_position(position, prior_segments) for position in positions)
    state.move_row(job_id, moved, since=pack_position(prior_segments + 1, 0))


def _track_operation(
    base: CompactedBase, item: Operation, position: int, row_locations: dict[bytes, list[int]]
) -> None:
    for effect in read_effects(item):
        if not isinstance(effect, JobEffect):
            continue
        if effect.changes is None:
            row_locations[effect.job_id] = []
            continue
        if effect.job_id not in row_locations:
            first = base.get_location("extended", effect.job_id)
            row_locations[effect.job_id] = [first] if first else []
        row_locations[effect.job_id].append(position)


def _iter_committed(delta: Delta, locations: list[int]) -> Iterator[tuple[int, int, bytes, int]]:
    """Yield the delta's records with their locations, skipping records in aborted frames."""
    pending: list[tuple[int, int, bytes, int]] | None = None
    for (kind, schema, payload), position in zip(delta, locations, strict=True):
        if (kind, schema) == (131, 1):
            mark = decode_payload(kind, schema, payload, "tail")
            assert isinstance(mark, Frame)
            if mark.mark == "commit":
                yield from pending or ()
            pending = [] if mark.mark == "begin" else None
        elif pending is not None:
            pending.append((kind, schema, payload, position))
        else:
            yield kind, schema, payload, position
