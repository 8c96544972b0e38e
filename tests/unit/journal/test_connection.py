"""A process's lines to the owner of a journal."""

from __future__ import annotations

import socket

from django_belay.storage.journal.rpc.connection import SessionPool
from django_belay.storage.journal.rpc.handshake import DEFAULT_WRITE_SETTINGS


def test_threads_of_a_forked_child_find_no_line_of_its_parent() -> None:
    """Two may ask first at once. Who finds the process's own id takes what else is there."""
    written: list[str] = []

    class Watched(SessionPool):
        def __setattr__(self, name: str, value: object) -> None:
            super().__setattr__(name, value)
            written.append(name)

    lines = Watched(
        lambda _: socket.socket(), max_size=1, timeout_s=1.0, write_settings=DEFAULT_WRITE_SETTINGS
    )
    lines._reset()
    assert written[-1] == "_process_id"
