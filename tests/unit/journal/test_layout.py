"""Listing a store's directories."""

import os
from contextlib import closing
from pathlib import Path

from django_belay.storage.journal.files import disk, layout


def test_overlapping_listings_do_not_affect_each_other(tmp_path: Path) -> None:
    """``stats()`` and a compaction list the same open directory from different threads."""
    for name in "abc":
        (tmp_path / name).touch()
    with closing(disk.open_path(str(tmp_path))) as directory, os.scandir(directory.fd) as other:
        first = next(other)
        assert layout.list_names(directory) == ["a", "b", "c"]
        assert sorted(entry.name for entry in (first, *other)) == ["a", "b", "c"]
