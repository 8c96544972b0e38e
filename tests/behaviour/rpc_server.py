"""A journal RPC server that runs in a thread of the test process."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.server import Server
from django_belay.storage.journal.store.store import JournalStore


class ServerThread:
    """Serves a store on a Unix socket."""

    def __init__(self, store: JournalStore, path: Path) -> None:
        self.store = store
        self.path = path
        path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listener.bind(str(path))
        listener.listen(64)
        self.server = Server(store, listener, epoch=os.urandom(8).hex())
        self._thread = threading.Thread(target=self.server.serve, name="served", daemon=True)
        self._thread.start()

    def connect(self, timeout_s: float) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.settimeout(timeout_s)
            connection.connect(str(self.path))
        except BaseException:
            connection.close()
            raise
        return connection

    def stop(self) -> None:
        """Stop the server without closing the store."""
        self.server.stop()
        self._thread.join()


@contextlib.contextmanager
def served(store: JournalStore, path: Path) -> Iterator[RemoteStore]:
    """Serve a store and yield a client for it. Close both on exit."""
    serving = ServerThread(store, path)
    remote = RemoteStore(serving.connect, timeout_s=30.0)
    try:
        yield remote
    finally:
        remote.close()
        serving.stop()
        store.close()
