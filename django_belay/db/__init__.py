"""Internal. Opens the configured storage backend for clients, worker processes and supervisors.

Each backend's module is imported on first use, so the journal backend works without a PostgreSQL driver.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from importlib import import_module
from threading import Event
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from django.db import connections

from django_belay import conf
from django_belay._compat.django import is_test_run
from django_belay.db.transactions import CallersTransaction as CallersTransaction
from django_belay.deferred import Deferred
from django_belay.storage.base import Inserted

if TYPE_CHECKING:
    from django_belay.db.outbox.client import Outbox
    from django_belay.storage.base import Storage
    from django_belay.storage.base.rollups import RollupStore
    from django_belay.storage.base.writes import Enqueue

#: Set at the first HTTP request. From then on, the writes of this process never wait for a journal owner.
serves_requests = Event()

#: False inside ``without_waiting_for_owner()``.
waits_for_owner = ContextVar("belay_waits_for_owner", default=True)

#: Called after each enqueue's insert. While there are any, the journal does not wait for the commit.
after_insert_hooks: list[Callable[[], object]] = []

#: Receives the final results of an insert, either immediately or after the caller's commit.
InsertCallback: TypeAlias = Callable[[Sequence[Inserted]], object]


@dataclass(slots=True)  # Read-only, but frozen=True would slow down every enqueue.
class Insertion:
    """The results of an insert, in the same order as the jobs.

    ``deferred`` is set if the insert waits for the caller's commit or for the journal owner. Until then, the
    results have reserved IDs and ``duplicate=None``. The list is updated in place.

    ``workflow_id`` is set if an earlier run of the calling job inserted the jobs as that workflow.

    ``is_debounced`` means that the IDs must not be used until the commit, which may merge the jobs into others.
    """

    results: list[Inserted]
    deferred: Deferred[list[Inserted]] | None = None
    workflow_id: str | None = None
    is_debounced: bool = False

    def wait(self) -> None:
        """If the jobs are committed to the outbox and may be duplicates, wait for the journal to decide."""
        if self.deferred and self.deferred.is_delayed and self.results[-1].duplicate is None:
            self.deferred.get()


class ClientStorage(Protocol):
    """A storage backend combined with the caller's transaction."""

    @property
    def storage(self) -> Storage: ...

    @property
    def session(self) -> CallersTransaction:
        """The caller's transaction that enqueueing joins, or whose commit it waits for."""
        ...

    @property
    def outbox(self) -> Outbox | None:
        """The journal's outbox, if the settings allow one. Its table may not exist yet."""
        ...

    def insert(self, write: Enqueue, *, now: datetime, then: InsertCallback) -> Insertion:
        """Insert the jobs atomically. If the caller's transaction rolls back, none is inserted.

        A fork gets a ``started_at``, because workers do not read the history of a job's first run.

        Raises:
            InvalidWorkflow: The workflow id or a member's unique key is in use. An insert that waits for
                the commit may report this through ``deferred`` instead.
        """
        ...

    def is_uncommitted(self, job_id: int) -> bool:
        """Return whether the caller's open transaction enqueued or changed the job."""
        ...

    def is_test_only(self, job_id: int) -> bool:
        """Return whether the job was enqueued inside a ``TestCase``, where workers cannot see it."""
        ...


class Provider(Protocol):
    """A module that implements the functions below for one kind of storage."""

    storage_for_client: Callable[[], ClientStorage]
    storage_for_worker: Callable[..., Storage]
    storage_for_supervisor: Callable[[], AbstractContextManager[Storage]]
    rollup_store: Callable[[Storage], RollupStore]


def storage_for_client() -> ClientStorage:
    """Return the storage for application code, which follows the calling thread's transaction.

    Raises:
        ConfigurationError: ``BELAY`` is invalid.
        SchemaError: The database schema is missing or incompatible.
        Unavailable: The journal has no owner, and none could be started.
    """
    return provider().storage_for_client()


@contextmanager
def without_waiting_for_owner() -> Iterator[None]:
    """Make calls that need an absent journal owner raise ``Unavailable`` at once. All of our views use this.

    They still start an owner on demand, and wait for it unless it is slow to open the store.
    """
    with waits_for_owner.set(False):
        yield


def without_jit() -> AbstractContextManager[None]:
    """Keep PostgreSQL from compiling this thread's queries of our tables in a block. All admin views use this."""
    if conf.get().backend != conf.POSTGRES:
        return nullcontext()
    from django_belay.db import jit

    return jit.without_jit(connections[conf.get().postgres.database])


def require_owner() -> None:
    """On the journal backend, raise ``Unavailable`` if a call to the owner fails."""
    if conf.get().journal:
        storage_for_client().storage.read_clock()


def describe_absent_owner() -> str:
    """Return why the journal's index is not being updated, or an empty string. This starts no owner."""
    return journal_provider().describe_absent_owner() if conf.get().journal else ""


def storage_for_drain() -> AbstractContextManager[Storage]:
    """Open a storage that sees the calling thread's uncommitted jobs from any thread."""
    if conf.get().backend != conf.POSTGRES:
        return nullcontext(storage_for_client().storage)
    return _load("postgres").storage_for_drain()  # type: ignore[no-any-return]


def can_write(storage: Storage) -> bool:
    """Return false if a storage from ``storage_for_drain()`` shares a transaction that rejects writes."""
    session: Any = getattr(storage, "session", None)
    return not hasattr(session, "can_write") or bool(session.can_write())


def storage_for_worker(
    *, pool_size: int = 4, min_size: int = 0, processes: int = 1, application_name: str = "belay"
) -> Storage:
    """Open a storage with ``min_size`` to ``pool_size`` dedicated connections. The caller must close it.

    It opens fewer if a PostgreSQL server has too few for ``processes`` such storages.
    """
    return provider().storage_for_worker(
        pool_size=pool_size, min_size=min_size, processes=processes, application_name=application_name
    )


def storage_for_supervisor() -> AbstractContextManager[Storage]:
    """Open a supervisor's storage. On the journal backend, become the journal owner if there is none."""
    return provider().storage_for_supervisor()


def deliver_outbox(storage: Storage) -> None:
    """Deliver the outbox to a supervisor's journal, however long it takes. Errors are only logged."""
    if (options := conf.get().journal) is not None:
        _load("journal_connection").deliver_outbox(storage, options, timeout_s=None)


def rollup_store(storage: Storage) -> RollupStore:
    """Return the store for roll-ups that belongs to an open storage."""
    return provider().rollup_store(storage)


def provider() -> Provider:
    """Return the provider of the configured backend, without opening the storage."""
    module: Provider = _load("postgres") if conf.get().backend == conf.POSTGRES else journal_provider()
    return module


def journal_provider() -> Any:
    """Return the provider of the project's journal, or of a temporary one in place of it during tests.

    These providers also define ``index_path()``, ``database_tie()`` and ``describe_absent_owner()``.
    """
    return _load("temporary_journal" if is_test_run() else "journal")


@cache
def _load(name: str) -> Any:
    return import_module(f"{__name__}.{name}")
