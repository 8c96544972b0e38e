"""Recovery of the inspection index after its journal owner is killed."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import open_journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.index.indexer import start_index
from django_belay.storage.journal.store.store import JournalStore
from tests.behaviour.index_contents import index_rows, read_watermark, store_rows, wait_until_indexed
from tests.crash.index_owner import OPTIONS
from tests.prerequisites import ROOT

KILLS = int(os.environ.get("BELAY_KILL_ROUNDS", "4"))


def run_and_kill(directory: Path, rounds: int) -> None:
    """Start an owner and kill it after it has completed the given number of rounds."""
    command = [sys.executable, "-m", "tests.crash.index_owner", str(directory)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for _ in range(rounds):
            assert process.stdout.readline()
        os.kill(process.pid, signal.SIGKILL)


def test_index_matches_the_store_after_each_kill(tmp_path: Path) -> None:
    store_path, index_path = tmp_path / "store", tmp_path / "index.sqlite3"
    create_store(
        str(store_path), now_ms=0, retention=Retention(), durability="write", validated_filesystem=True
    )
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    for _ in range(KILLS):
        run_and_kill(tmp_path, rng.randint(1, 12))
        before = read_watermark(index_path)
        now = datetime.now(UTC)
        with closing(JournalStore(open_journal(str(store_path), OPTIONS), now=now)) as store:
            # The index must never be ahead of the store.
            generation, sequence = store.durable_sequence()
            assert before is None or (before[0] == generation and before[1] <= sequence)
            indexer = start_index(store, index_path)
            wait_until_indexed(store, index_path)
            assert index_rows(index_path) == store_rows(store)
            indexer.close()
