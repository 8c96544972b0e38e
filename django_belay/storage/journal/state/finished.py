"""A compact in-memory encoding for finished core jobs.

Finished jobs stay in memory until compaction, so each is packed into a short byte string. It holds the
position of the job's definition, which is read from the segment files on demand.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final, TypeAlias

from django_belay.storage.journal.format.definition import JobDefinition
from django_belay.storage.journal.format.limits import MAX_U64
from django_belay.storage.journal.format.snapshot import STATES, Job

# Fields: state and diagnostic (0 if none) in one byte, attempt, revision, cycle, inserted_at, attempted_at
# (_NONE if none), terminal_at, definition position, result position (0 if none), definition size. Allocations
# are rounded up, so one more byte here would cost 16 bytes per job.
_PACKED: Final = struct.Struct(">BHQQQQQQQI")
_STATE_BITS: Final = 3
_STATE_MASK: Final = (1 << _STATE_BITS) - 1
_NONE: Final = MAX_U64
_OFFSET_BITS: Final = 30

DefinitionLoader: TypeAlias = Callable[[int], JobDefinition]


def pack_position(segment_id: int, offset: int) -> int:
    """Pack a segment ID and offset into an integer record position. Return 0 (no position) on overflow."""
    packed = segment_id << _OFFSET_BITS | offset
    return packed if packed < MAX_U64 else 0


def shift_position(position: int, segments: int) -> int:
    """Add ``segments`` to a position's segment ID. Return 0 if the position is 0 or overflows."""
    packed = position + (segments << _OFFSET_BITS)
    return packed if position and packed < MAX_U64 else 0


def unpack_position(packed: int) -> tuple[int, int]:
    """Return the segment ID and offset of a packed record position."""
    return packed >> _OFFSET_BITS, packed & ((1 << _OFFSET_BITS) - 1)


def pack(job: Job, position: int) -> bytes:
    """Pack a finished job into bytes, replacing its definition with the definition's record position."""
    assert job.terminal_at is not None
    return _PACKED.pack(
        STATES.index(job.state) | (job.diagnostic or 0) << _STATE_BITS,
        job.attempt,
        job.revision,
        job.cycle,
        job.inserted_at,
        _NONE if job.attempted_at is None else job.attempted_at,
        job.terminal_at,
        position,
        0,
        len(job.definition.encoded),
    )


def unpack(job_id: bytes, packed: bytes, load: DefinitionLoader) -> Job:
    """Rebuild a job from its packed bytes, calling ``load`` to read its definition."""
    head, attempt, revision, cycle, inserted, attempted, terminal, position, _, _ = _PACKED.unpack(packed)
    name = STATES[head & _STATE_MASK]
    return Job(
        job_id=job_id,
        revision=revision,
        cycle=cycle,
        execution=None,
        state=name,
        attempt=attempt,
        next_attempt=None,
        definition=load(position),
        diagnostic=head >> _STATE_BITS or None,
        eligible_at=None,
        inserted_at=inserted,
        attempted_at=None if attempted == _NONE else attempted,
        completed_at=terminal if name == "completed" else None,
        terminal_at=terminal,
        availability_order=None,
    )


def get_state(packed: bytes) -> str:
    """Return a packed job's state without loading its definition."""
    return STATES[packed[0] & _STATE_MASK]


def get_revision(packed: bytes) -> int:
    return int.from_bytes(packed[3:11])


def get_terminal_at(packed: bytes) -> int:
    """Return the time a packed job finished, in Unix milliseconds."""
    return int(_PACKED.unpack(packed)[6])


def get_definition_size(packed: bytes) -> int:
    """Return the size in bytes of a packed job's definition."""
    return int.from_bytes(packed[-4:])


def with_definition_position(packed: bytes, position: int) -> bytes:
    """Return a copy of a packed job with a new position for its definition record."""
    return packed[:-20] + position.to_bytes(8) + packed[-12:]


def get_definition_position(packed: bytes) -> int:
    """Return the position of the record that contains a packed job's definition."""
    return int.from_bytes(packed[-20:-12])


def with_result_position(packed: bytes, position: int) -> bytes:
    """Return a copy of a packed job with a new position for its result record, or 0 for no result."""
    return packed[:-12] + position.to_bytes(8) + packed[-4:]


def get_result_position(packed: bytes) -> int:
    """Return the position of a packed job's result record, or 0 if it has no result."""
    return int.from_bytes(packed[-12:-4])
