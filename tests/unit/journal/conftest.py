from pathlib import Path

import pytest

from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.format.manifest import INFINITY


@pytest.fixture
def root(tmp_path: Path) -> str:
    """The path of a new, empty store."""
    path = str(tmp_path.resolve() / "store")
    create_store(path, now_ms=1, retention=INFINITY, durability="write")
    return path
