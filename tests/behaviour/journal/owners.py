"""Run a journal owner in the test's process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.handshake import WriteSettings
from django_belay.storage.journal.rpc.owner import Owner, OwnerOptions
from django_belay.testing.clock import SimClock


@contextmanager
def serve(path: Path, clock: SimClock, **values: Any) -> Iterator[RemoteStore]:
    """Start an owner for the journal at ``path`` and yield a client."""
    directory = JournalDirectory(path)
    options = OwnerOptions(durability="write", clock=clock.now, **values)
    settings = WriteSettings(durability="write", profile=options.profile)
    with Owner.open(directory, options, now=clock.now(), wait_s=5.0) as owner:
        owner.start()
        with closing(RemoteStore(Connector(directory, start=None), write_settings=settings)) as store:
            yield store
