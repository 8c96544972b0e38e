"""Find the changes that the index lacks after an owner was killed, so that it need not be rebuilt."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, TypeAlias

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files import disk
from django_belay.storage.journal.files.recovery import get_checksum
from django_belay.storage.journal.format.event_v1 import JobEvent
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Operation, Row
from django_belay.storage.journal.format.payloads import Payload, decode_payload
from django_belay.storage.journal.format.scan import ScannedRecord
from django_belay.storage.journal.format.segment import segment_name
from django_belay.storage.journal.state.rows import JobEffect, read_effects
from django_belay.storage.journal.store.row import JobChanges, TableChanges
from django_belay.storage.journal.store.store import JournalStore

from .build import get_position
from .file import Watermark
from .pending import REREAD

#: The index is rebuilt if it has missed more changes than this. Unlike a catch-up, a rebuild pauses for clients.
MAX_CHANGES: Final = 10_000

# A job's key, or a table's name and the key of a row.
_Change: TypeAlias = bytes | tuple[str, str]


class MissedChanges:
    """Reads the records that a journal had when it was opened. Create it while holding the journal's lock."""

    def __init__(self, store: JournalStore) -> None:
        journal, recovered = store.journal, store.journal.recovered
        self._store = store
        self._end = get_position(store)
        self._is_unchanged = journal.generation == 0 and journal.last_checksum == recovered.last_checksum
        self._directory = recovered.generation.segments
        self._segments = recovered.segments[len(recovered.manifest.base_segments) :]

    def find(self, mark: Watermark) -> tuple[JobChanges, TableChanges] | None:
        """Return placeholders for the rows that changed after a watermark.

        Return ``None`` if there are too many, or if the watermark is not part of this journal's history.
        """
        end, limits = self._end, self._store.journal.options.budgets.values
        if mark == end:
            return {}, {}
        is_same_generation = mark[:3] == end[:3]  # The format, the store and the generation.
        if not (self._is_unchanged and is_same_generation and mark.through < end.through):
            return None
        checksum = None
        changes: list[_Change] = []
        with suppress(OSError, JournalError):
            for kind, schema, sequence, payload, _ in self._scan(mark.through):
                if sequence <= mark.through:
                    checksum = get_checksum(kind, payload, previous=checksum)
                    continue
                changes += _list_changes(decode_payload(kind, schema, payload, "tail", limits))
                if len(changes) > MAX_CHANGES:
                    return None
            if checksum == mark.checksum:
                return self._build_placeholders(changes)
        return None

    def _scan(self, through: int) -> Iterator[ScannedRecord]:
        """Yield the records of the tail, starting with the segment that has the record before ``through``."""
        for segment in self._segments:
            if segment.next_sequence >= through:
                # The file is opened by path, because a compaction may close its directory at any time.
                path = self._directory.child(segment_name(segment.segment_id))
                with open(path, "rb") as file:
                    yield from disk.scan(
                        disk.File(fd=file.fileno(), path=path),
                        segment.size,
                        segment.segment_id,
                        bytes.fromhex(self._end.store),
                        is_last=segment is self._segments[-1],
                    )

    def _build_placeholders(self, changes: list[_Change]) -> tuple[JobChanges, TableChanges]:
        job_ids = []
        tables: dict[str, dict[str, Any]] = {}
        for change in changes:
            if isinstance(change, bytes):
                job_ids.append(self._store.memory.ids.get_id(change))
            else:
                tables.setdefault(change[0], {})[change[1]] = REREAD
        return dict.fromkeys(sorted(job_ids), REREAD), tables


def _list_changes(record: Payload) -> Iterator[_Change]:
    if isinstance(record, JobEvent | ResultRecorded | Row):
        yield record.job_id
    elif isinstance(record, Operation):
        for effect in read_effects(record):
            yield effect.job_id if isinstance(effect, JobEffect) else (effect.table, effect.key)
