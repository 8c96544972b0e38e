"""Delete generations that are no longer needed."""

import stat
from contextlib import closing, suppress

from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.segment import parse_segment_name

from . import disk, layout
from .disk import Directory
from .generations import Generation, read_metadata


def remove_previous_generation(root: Directory, generation: Generation) -> bool:
    """Delete the generation that the current one replaced, and return whether it is gone.

    A failure is harmless, because deletion resumes the next time the store is opened.
    """
    source = generation.manifest.source_epoch_id
    if source is None or source == generation.current.epoch_id:
        return True
    name = layout.epoch_name(source)
    try:
        info = disk.entry_stat(generation.epochs, name)
        if info is None:
            return True
        if read_metadata(root, layout.CURRENT) != generation.current_bytes or not stat.S_ISDIR(info.st_mode):
            return False
        with closing(disk.open_directory(name, within=generation.epochs)) as epoch:
            if not _remove_contents(epoch):
                return False
        disk.rmdir(generation.epochs, name, "reclaim.epoch.rmdir")
        disk.fsync_dir(generation.epochs, "reclaim.epochs.fsync_dir")
    except OSError, JournalError:
        return False
    return True


def _remove_contents(epoch: Directory) -> bool:
    names = layout.list_names(epoch)
    if not set(names) <= {layout.MANIFEST, layout.SEGMENTS}:
        return False
    if layout.SEGMENTS in names:
        if layout.MANIFEST not in names:
            return False
        with closing(disk.open_directory(layout.SEGMENTS, within=epoch)) as segments:
            if not _remove_segments(segments):
                return False
        disk.rmdir(epoch, layout.SEGMENTS, "reclaim.segments.rmdir")
        disk.fsync_dir(epoch, "reclaim.segments.fsync_dir")
    if layout.MANIFEST in names:
        if not disk.is_single_file(disk.entry_stat(epoch, layout.MANIFEST)):
            return False
        disk.unlink(epoch, layout.MANIFEST, "reclaim.manifest.unlink")
        disk.fsync_dir(epoch, "reclaim.manifest.fsync_dir")
    return True


def _remove_segments(segments: Directory) -> bool:
    names = layout.list_names(segments)
    for name in names:
        if parse_segment_name(name) is None or not disk.is_single_file(disk.entry_stat(segments, name)):
            return False
    for name in names:
        disk.unlink(segments, name, "reclaim.segment.unlink")
        disk.fsync_dir(segments, "reclaim.segment.fsync_dir")
    return True


def remove_candidate(epochs: Directory, name: str) -> None:
    """Delete the unpublished generation of an aborted compaction. Ignore failures, as leftovers are harmless."""
    with suppress(OSError, JournalError), closing(disk.open_directory(name, within=epochs)) as candidate:
        if layout.SEGMENTS in layout.list_names(candidate):
            with closing(disk.open_directory(layout.SEGMENTS, within=candidate)) as segments:
                for entry in layout.list_names(segments):
                    disk.unlink(segments, entry, "abandon.segment.unlink")
            disk.rmdir(candidate, layout.SEGMENTS, "abandon.segments.rmdir")
        for entry in layout.list_names(candidate):
            disk.unlink(candidate, entry, "abandon.manifest.unlink")
        disk.rmdir(epochs, name, "abandon.rmdir")


def remove_abandoned_candidates(epochs: Directory) -> None:
    """Delete the temporary directories of killed compactions, ignoring failures.

    The caller must hold the compaction lock. Complete generations are kept, because one may be newer than
    ``CURRENT`` if a backup was copied over the store.
    """
    for name in layout.list_names(epochs):
        if layout.CANDIDATE_PATTERN.fullmatch(name):
            remove_candidate(epochs, name)
