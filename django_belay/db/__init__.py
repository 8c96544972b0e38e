"""Opens the configured storage backend for clients, worker processes and supervisors.

Each backend's module is imported on first use, so the journal backend works without a PostgreSQL driver.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import cache
from importlib import import_module
from types import ModuleType

from django_belay import conf
from django_belay.db.client_storage import ClientStorage, Insertion
from django_belay.db.transactions import CallersTransaction
from django_belay.storage.base import Storage
from django_belay.storage.base.rollups import RollupStore

__all__ = [
    "CallersTransaction",
    "ClientStorage",
    "Insertion",
    "import_backend",
    "rollup_store",
    "storage_for_client",
    "storage_for_supervisor",
    "storage_for_worker",
]


def storage_for_client() -> ClientStorage:
    """Return the storage for application code, which follows the calling thread's transaction.

    Raises:
        ConfigurationError: ``BELAY`` is invalid.
        SchemaError: The database schema is missing or incompatible.
        Unavailable: The journal has no owner, and none could be started.
    """
    storage: ClientStorage = _backend(conf.get().backend).storage_for_client()
    return storage


def storage_for_worker(*, pool_size: int = 4, application_name: str = "belay") -> Storage:
    """Open a storage with up to ``pool_size`` dedicated connections. The caller must close it."""
    storage: Storage = _backend(conf.get().backend).storage_for_worker(
        pool_size=pool_size, application_name=application_name
    )
    return storage


def storage_for_supervisor(
    *, pool_size: int = 6, application_name: str = "belay-supervisor"
) -> AbstractContextManager[Storage]:
    """Open a supervisor's storage. On the journal backend, become the journal owner if there is none."""
    storage: AbstractContextManager[Storage] = _backend(conf.get().backend).storage_for_supervisor(
        pool_size=pool_size, application_name=application_name
    )
    return storage


def rollup_store(storage: Storage) -> RollupStore:
    """Return the store for roll-ups that belongs to an open storage."""
    store: RollupStore = _backend(conf.get().backend).rollup_store(storage)
    return store


def import_backend() -> None:
    """Import the configured backend without opening it."""
    _backend(conf.get().backend)


_MODULES = {conf.POSTGRES: "django_belay.db.postgres", conf.JOURNAL: "django_belay.db.journal"}


@cache
def _backend(name: str) -> ModuleType:
    return import_module(_MODULES[name])
