"""Validate and summarize a store without modifying it."""

from contextlib import closing
from dataclasses import dataclass
from typing import Any

from django_belay.exceptions import JournalError

from . import disk
from .ownership import acquire
from .recovery import Progress, ReadBudgets, recover


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """Statistics about a store. They include no job arguments or results."""

    store_id: str
    epoch_id: str
    segments: int
    base_segments: int
    bytes: int
    records: int
    next_sequence: int
    next_availability_order: int
    jobs: dict[str, int]
    extended_jobs: int
    results: int
    schedules: int
    open_frame: bool
    captured_at: int
    retention: str
    highest: str
    extension_records: int
    #: Whether Tay 1.8 supports every record in the current generation.
    portable: bool


def inspect(path: str, budgets: ReadBudgets | None = None, *, progress: Progress | None = None) -> Summary:
    """Lock a store, replay all its records and return a summary, without writing anything.

    Raises:
        JournalError: The store is locked, unreadable or invalid.
    """
    with (
        acquire(path) as ownership,
        disk.wrap_os_errors(ownership.root.path),
        closing(recover(ownership, budgets, progress=progress)) as recovered,
    ):
        manifest, state = recovered.manifest, recovered.state
        return Summary(
            store_id=recovered.generation.store_id.hex(),
            epoch_id=manifest.epoch_id.hex(),
            segments=len(recovered.segments),
            base_segments=len(manifest.base_segments),
            bytes=sum(segment.size for segment in recovered.segments),
            records=recovered.records,
            next_sequence=recovered.next_sequence,
            next_availability_order=state.next_order,
            jobs=state.count_states(),
            extended_jobs=len(state.extended),
            results=len(state.results),
            schedules=len(state.schedules),
            open_frame=state.open_frame is not None,
            captured_at=manifest.captured_at,
            retention=str(manifest.terminal_retention),
            highest=recovered.segments[-1].state,
            extension_records=recovered.extension_records,
            portable=recovered.extension_records == 0 and not state.has_nonstandard_schedules,
        )


def error_as_json(error: JournalError) -> dict[str, Any]:
    """Convert a JournalError to a dictionary for JSON output."""
    return {
        "ok": False,
        "refusal": error.refusal,
        "kind": error.kind,
        "path": error.path,
        "offset": error.offset,
        "last_good_sequence": error.last_good_sequence,
        "details": [str(item) for item in error.details],
        "message": str(error),
    }
