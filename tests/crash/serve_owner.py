"""A process that serves a journal directory until it has been idle for IDLE_EXIT_S seconds.

Usage: python serve_owner.py DIRECTORY DURABILITY IDLE_EXIT_S [OPTIONS]

OPTIONS is a JSON object with these optional keys:
    segment_bytes   The size at which a segment is sealed.
    hold            A path. Loading a non-empty store blocks while this file exists.
    compact         Compact continuously, keeping finished jobs for this many hours.
    share           The fraction of time that a compaction may spend working.
    file_bytes      A file size limit, to simulate a quota that the file system doesn't report.
"""

from __future__ import annotations

import json
import logging
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

from django_belay.exceptions import JournalLocked
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.journal.rpc import maintenance
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.maintenance import Policy
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions, _ProgressReporter


def main() -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(process)d %(levelname)s %(message)s")
    config: dict[str, Any] = json.loads(sys.argv[4]) if len(sys.argv) > 4 else {}
    maintenance._CHECK_INTERVAL_S = 0.01 if "compact" in config else 0.1  # type: ignore[misc]
    options = OwnerOptions(
        durability="sync" if sys.argv[2] == "sync" else "write",
        validated_filesystem=True,
        idle_exit_s=float(sys.argv[3]),
        segment_bytes=config.get("segment_bytes", 1 << 20),
        **compaction_options(config),
    )
    if "file_bytes" in config:
        resource.setrlimit(resource.RLIMIT_FSIZE, (config["file_bytes"], config["file_bytes"]))
    journal_dir = JournalDirectory(Path(sys.argv[1]))
    try:
        with after_progress(make_blocking_progress(config)):
            owner = Owner.open(journal_dir, options, now=datetime.now(UTC), wait_s=2.0)
    except JournalLocked as error:
        logging.getLogger().info("Another owner is running: %s", error)
        return
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda number, frame: threading.Thread(target=stop.set).start())
    with owner:
        owner.start()
        owner.join_until_idle(stop)


def after_progress(callback: Callable[[], None]) -> AbstractContextManager[object]:
    """Call a function each time that an owner reports its progress in loading the store."""
    report = _ProgressReporter.__call__

    def report_and_call(reporter: _ProgressReporter, *progress: int) -> None:
        report(reporter, *progress)
        callback()

    return patch.object(_ProgressReporter, "__call__", report_and_call)


def make_blocking_progress(config: dict[str, Any]) -> Callable[[], None]:
    """Return a callback that blocks while the ``hold`` file exists."""

    def hold() -> None:
        while "hold" in config and Path(config["hold"]).exists():
            time.sleep(0.01)

    return hold


def compaction_options(config: dict[str, Any]) -> dict[str, Any]:
    """Return the owner options for continuous compaction, if it was requested."""
    if "compact" not in config:
        return {}
    kept = timedelta(hours=config["compact"])
    return {
        "retention": RetentionPolicy({"succeeded": kept, "failed": kept, "cancelled": kept}),
        "policy": Policy(
            check_every_s=0.0, min_interval_s=0.0, min_bytes=1, growth=0.0, share=config.get("share", 1.0)
        ),
    }


if __name__ == "__main__":
    main()
