"""Test the pool of connections to the journal owner."""

from __future__ import annotations

import socket

from django_belay.storage.journal.rpc.connection import SessionPool
from django_belay.storage.journal.rpc.handshake import DEFAULT_WRITE_SETTINGS


def test_reset_after_fork_sets_process_id_last() -> None:
    """Other threads use the pool as soon as the process ID matches, so everything else must be ready."""
    assigned: list[str] = []

    class RecordingPool(SessionPool):
        def __setattr__(self, name: str, value: object) -> None:
            super().__setattr__(name, value)
            assigned.append(name)

    pool = RecordingPool(
        lambda _: socket.socket(), max_size=1, timeout_s=1.0, write_settings=DEFAULT_WRITE_SETTINGS
    )
    pool._reset()
    assert assigned[-1] == "_process_id"
