"""The protocol that a storage backend implements, which combines those of the other modules."""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Protocol

from django_belay.contract.job import JSON, Job
from django_belay.contract.notification import Notification
from django_belay.storage.base.acks import AckStorage
from django_belay.storage.base.caps import CapStorage
from django_belay.storage.base.claims import ClaimStorage
from django_belay.storage.base.control import ControlStorage
from django_belay.storage.base.declarations import local, read
from django_belay.storage.base.jobs import JobStorage
from django_belay.storage.base.maintenance import MaintenanceStorage
from django_belay.storage.base.messages import MessageStorage
from django_belay.storage.base.rates import RateStorage
from django_belay.storage.base.runtime import RuntimeStorage
from django_belay.storage.base.signals import SignalStorage
from django_belay.storage.base.steps import StepStorage


@dataclass(slots=True, kw_only=True, frozen=True)
class Capabilities:
    """The features that differ between storage backends."""

    transactional_enqueue: bool  # Whether inserts join the caller's database transaction.
    notifications: bool  # Whether listener() can return a listener.
    resolution: timedelta  # The precision to which stored timestamps are truncated.
    parallel_writes: bool = False  # Whether concurrent writes run side by side, rather than in turn.
    shared_sweeps: bool = False  # Whether the backend implements SharedSweeps.
    jsonb_order: bool = False  # Whether it returns the keys of JSON objects in the order of jsonb.


class Listener(Protocol):
    """A receiver of notifications from other processes. Delivery is best effort, so also poll (§9)."""

    def wait(self, timeout_s: float) -> list[Notification] | None:
        """Wait up to ``timeout_s`` seconds and return the notifications received.

        Return ``None`` once after connecting or reconnecting. Notifications may have been missed, so the
        caller should poll immediately. A lost connection is reopened with backoff and never raises.
        """

    def close(self) -> None:
        """Stop listening and make a ``wait()`` in another thread return soon."""


class Storage(
    JobStorage,
    ClaimStorage,
    RateStorage,
    CapStorage,
    AckStorage,
    ControlStorage,
    StepStorage,
    SignalStorage,
    MessageStorage,
    MaintenanceStorage,
    RuntimeStorage,
    Protocol,
):
    """The interface that the engine and the client require of a storage backend."""

    @property
    def capabilities(self) -> Capabilities: ...

    @read()
    def check_schema(self) -> None:
        """Check that this version supports the stored schema (§1).

        Raises:
            SchemaError: The schema is missing, too old or too new.
        """

    @read()
    def read_clock(self) -> datetime:
        """Return the backend's current time, to detect clock skew between nodes."""

    @read()
    def stats(self) -> dict[str, JSON]:
        """Return backend-specific health statistics for monitoring."""

    @local
    def listener(self) -> Listener | None:
        """Return a new listener, or ``None`` if notifications are unavailable."""

    @local
    def close(self) -> None: ...

    @local
    def pinned_to(self, jobs: Iterable[Job]) -> Storage:
        """Return a view that never mistakes a later job with the same ID for one of these jobs.

        If a pinned job was lost in a failover, the view finds none of its steps, events, signals or children.
        ``get_job()`` and writes of its steps, events and children raise ``JobNotFound``. The run status is
        not pinned, because its lease holder already tells the jobs apart.
        """

    @local
    def atomic_step(self) -> AbstractContextManager[Storage]:
        """Open a transaction on this thread's Django connection and yield a backend that writes in it.

        Leaving the block commits the recorded step together with the caller's ORM changes.

        Raises:
            ConfigurationError: The backend does not support atomic steps, or a transaction is already open.
        """
