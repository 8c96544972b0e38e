"""Choose one process of the cluster for a duty."""

import threading
import uuid
from contextlib import suppress
from datetime import timedelta
from typing import Final

from django_belay.exceptions import Unavailable
from django_belay.storage.base import Storage

#: The time for the claims of processes that start together to arrive. The last one wins.
CLAIM_S: Final = 0.2


class Role:
    """A lease on a duty, stored as a signal.

    Two processes can briefly both believe that they hold it, until the loser next calls ``renew()``.

    Attributes:
        is_held: Whether this process held the lease when it last reached the storage backend.
    """

    def __init__(self, storage: Storage, scope: str, name: str, *, ttl: timedelta) -> None:
        self._storage = storage
        self._scope = scope
        self._name = name
        self._id = uuid.uuid4().hex
        self.ttl = ttl
        self.is_held = False

    def claim(self, stopping: threading.Event) -> bool:
        """Take or extend the lease. A new holder first waits for competing claims."""
        was_held = self.is_held
        return self.renew() and (was_held or (not stopping.wait(CLAIM_S) and self.renew()))

    def renew(self) -> bool:
        """Write the lease and return true, unless another process holds it."""
        lease, now = self._storage.find_signal([self._scope], self._name), self._storage.read_clock()
        if lease and lease.payload != self._id and lease.inserted_at and now - lease.inserted_at < self.ttl:
            self.is_held = False
        else:
            self._storage.write_signal(self._scope, self._name, self._id, now=now)
            self.is_held = True
        return self.is_held

    def release(self) -> None:
        """Let another process take over at once."""
        with suppress(Unavailable):  # The lease expires anyway.
            lease = self._storage.find_signal([self._scope], self._name)
            if lease is not None and lease.payload == self._id:
                self._storage.clear_signal(self._scope, self._name)
        self.is_held = False
