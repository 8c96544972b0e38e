"""Helpers that ``test_owner_faults.py`` shares with other test modules."""

from __future__ import annotations

import os
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from django_belay.storage.journal.rpc.owner import OwnerOptions
from tests.prerequisites import ROOT

OPTIONS = OwnerOptions(durability="write", validated_filesystem=True)
NOBODY = 65534
NOW = datetime(2026, 6, 1, tzinfo=UTC)

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")

_AS_NOBODY = """
import os, sys
from datetime import UTC, datetime
from pathlib import Path
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions

os.setgid(65534), os.setuid(65534)
directory = JournalDirectory(Path(sys.argv[1]))

def client():
    store = RemoteStore(Connector(directory, start=lambda: None), timeout_s=float(sys.argv[2]))
    store.list_jobs(JobFilter(), limit=1)

def owner():
    Owner.open(directory, OwnerOptions(durability="write", validated_filesystem=True), now=datetime.now(UTC))

for work in (client, owner):
    try:
        work()
    except Exception as error:
        print(type(error).__name__, error)
    else:
        print("no error")
"""


def as_nobody(directory: Path, *, timeout_s: float) -> list[str]:
    """Return the errors that another user gets as a client and as an owner of the journal."""
    result = subprocess.run(
        [sys.executable, "-c", _AS_NOBODY, str(directory), str(timeout_s)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def is_stopped(pid: int) -> bool:
    """Return whether every thread of a process is stopped."""
    states = [
        path.read_text().rpartition(")")[2].split()[0] for path in Path(f"/proc/{pid}/task").glob("*/stat")
    ]
    return set(states) == {"T"}
