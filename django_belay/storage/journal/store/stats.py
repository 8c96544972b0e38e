"""Journal statistics for monitoring."""

from django_belay._platform import files
from django_belay.contract.job import JSON
from django_belay.storage.journal.files import layout
from django_belay.storage.journal.files.journal import Journal

from .memory import Memory


def free_bytes(journal: Journal) -> int:
    """Return the store's free disk space minus the reserve. The result may be negative."""
    return files.free_bytes(journal.ownership.root.fd) - journal.options.reserve_bytes


def collect_stats(journal: Journal, memory: Memory) -> dict[str, JSON]:
    """Return the store's statistics. The caller must hold the journal's lock.

    ``generation`` identifies the last compaction, and ``last_sequence`` counts the records since then.
    ``bytes`` is the size of all segments, and ``room_bytes`` is the space left before writes are rejected.
    ``last_write_s`` is the time that the last batch took to write, including fsync.
    """
    authority = journal.recovered.generation
    segments = layout.list_segments(authority.segments)
    return {
        "store_id": journal.store_id.hex(),
        "generation": authority.current.epoch_id.hex(),
        "durability": journal.options.durability,
        "last_sequence": journal.tail.planned.next_sequence - 1,
        "segments": len(segments),
        "bytes": sum(size for _, _, size in segments),
        "base_bytes": sum(base.size for base in authority.manifest.base_segments),
        "room_bytes": max(free_bytes(journal), 0),
        "last_write_s": journal.last_write_s,
        "jobs_open": len(memory.indexes.open),
        "jobs_finished": memory.finished_count,
    }
