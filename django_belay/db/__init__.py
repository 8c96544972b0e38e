"""Opens the configured storage backend for clients, worker processes and supervisors.

A provider is a module that defines the three ``storage_for_*()`` functions and ``rollup_store()``. Each is
imported on first use, so the journal backend works without a PostgreSQL driver.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache
from importlib import import_module
from types import ModuleType

from django_belay import conf
from django_belay._compat.django import is_test_run
from django_belay.db.client_storage import ClientStorage
from django_belay.db.client_storage import Insertion as Insertion
from django_belay.db.transactions import CallersTransaction as CallersTransaction
from django_belay.storage.base import Storage
from django_belay.storage.base.rollups import RollupStore

#: Called after each enqueue's insert. While there are any, the journal does not wait for the commit.
after_insert_hooks: list[Callable[[], object]] = []


def storage_for_client() -> ClientStorage:
    """Return the storage for application code, which follows the calling thread's transaction.

    Raises:
        ConfigurationError: ``BELAY`` is invalid.
        SchemaError: The database schema is missing or incompatible.
        Unavailable: The journal has no owner, and none could be started.
    """
    return provider().storage_for_client()


def storage_for_worker(*, pool_size: int = 4, application_name: str = "belay") -> Storage:
    """Open a storage with up to ``pool_size`` dedicated connections. The caller must close it."""
    return provider().storage_for_worker(pool_size=pool_size, application_name=application_name)


def storage_for_supervisor(
    *, pool_size: int = 6, application_name: str = "belay-supervisor"
) -> AbstractContextManager[Storage]:
    """Open a supervisor's storage. On the journal backend, become the journal owner if there is none."""
    return provider().storage_for_supervisor(pool_size=pool_size, application_name=application_name)


def rollup_store(storage: Storage) -> RollupStore:
    """Return the store for roll-ups that belongs to an open storage."""
    return provider().rollup_store(storage)


def provider() -> ModuleType:
    """Return the provider of the configured backend, without opening the storage."""
    return _load("postgres") if conf.get().backend == conf.POSTGRES else journal_provider()


def journal_provider() -> ModuleType:
    """Return the provider of the project's journal, or of a temporary one in place of it during tests.

    These providers also define ``index_path()`` and ``database_tie()``.
    """
    return _load("temporary_journal" if is_test_run() else "journal")


@cache
def _load(name: str) -> ModuleType:
    return import_module(f"{__name__}.{name}")
