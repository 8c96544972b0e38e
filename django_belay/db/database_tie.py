"""Ties the default journal to its SQLite database, so that jobs never run against a different one.

A database is identified by the times at which its migrations were applied. Copies and backups share some of
them with the original, and a recreated database shares none. Nothing is written to the database.
"""

from contextlib import closing, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.signals import connection_created

from django_belay import conf
from django_belay._platform import processes
from django_belay.conf import _default_journal
from django_belay.contract.actions import Cancel
from django_belay.contract.state import INCOMPLETE
from django_belay.db.store_client import Call, Policy, StoreClient
from django_belay.exceptions import Unavailable
from django_belay.storage.base import JobFilter, Listener, Storage
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.store.store import JournalOperations

_UNFINISHED = JobFilter(states=INCOMPLETE)


@lru_cache(maxsize=1)
def database_tie() -> DatabaseTie | None:
    config = conf.get()
    directory = config.journal.directory if config.journal else ""
    database = _default_journal.database_of(directory, is_default=config.is_default_journal)
    return DatabaseTie(directory, database) if database else None


class DatabaseTie:
    """Compares a database with the identity that its journal has recorded. Instances are thread-safe."""

    def __init__(self, directory: str, database: str) -> None:
        self._journal = JournalDirectory(Path(directory))
        self._database = Path(database)
        self._checked: tuple[object, frozenset[str]] = None, frozenset()

    def check(self, storage: Storage) -> frozenset[str]:
        """Return the database's identity. Adopt the database, unless unfinished jobs belong to another.

        Raises:
            Unavailable: The journal has unfinished jobs of another database.
        """
        version = None
        with suppress(OSError):
            info = self._database.stat()
            # On Windows, st_ctime is the time of creation.
            version = info.st_ino, info.st_size, info.st_ctime_ns, info.st_mtime_ns
        checked_version, identity = self._checked
        if identity and version == checked_version:
            return identity
        identity = self.read_identity()
        # Compare again after the query: another process may have adopted the database and enqueued a job.
        if self._differs(identity) and storage.list_jobs(_UNFINISHED, limit=1) and self._differs(identity):
            raise Unavailable(
                f"The journal {self._journal.directory} has unfinished jobs from before {self._database} "
                "was deleted or replaced. They could change unrelated rows, so no jobs can be enqueued or "
                "run. To cancel them, run 'manage.py belay_journal adopt --discard-jobs'. To run them "
                "against this database, run 'manage.py belay_journal adopt --keep-jobs'."
            )
        with suppress(OSError):  # A full disk must not stop a worker. The next check tries again.
            self._journal.save_database_identity(identity)
            self._checked = version, identity
        return identity

    def adopt(self, storage: Storage, *, discard_jobs: bool) -> int:
        """Adopt the database. Return the number of jobs cancelled, which is 0 if it was already adopted."""
        identity, cancelled = self.read_identity(), 0
        page = _UNFINISHED
        while discard_jobs and self._differs(identity) and (jobs := storage.list_jobs(page, limit=500)):
            ids = [job.id for job in jobs]
            storage.control(Cancel(reason="the database was replaced"), ids, now=conf.clock().now())
            cancelled += len(ids)
            page = JobFilter(states=INCOMPLETE, before_id=ids[-1])
        self._journal.save_database_identity(identity)
        return cancelled

    def _differs(self, identity: frozenset[str]) -> bool:
        recorded = self._journal.read_database_identity()
        return bool(recorded) and recorded.isdisjoint(identity)

    def read_identity(self) -> frozenset[str]:
        """Return the identity, which is empty if the database is missing, unreadable or not migrated.

        Django's connection may still have a deleted file open, so this opens its own. It first reads without
        locks, to neither wait for writers nor delay them. That fails mid-write, and skips a write-ahead log.
        """
        sqlite = connections[DEFAULT_DB_ALIAS].Database  # type: ignore[attr-defined]
        for mode in ("immutable=1&mode=ro", "mode=rw"):
            uri, timeout_s = f"{self._database.as_uri()}?{mode}", 5 if self._differs(frozenset()) else 0
            with suppress(sqlite.Error), closing(sqlite.connect(uri, timeout=timeout_s, uri=True)) as file:
                if rows := file.execute("SELECT applied FROM django_migrations").fetchall():
                    return frozenset(str(applied) for (applied,) in rows)
        return frozenset()


class CheckTie:
    """Adds to a worker process's policy a check of the tie before each claim and each new database connection."""

    def __init__(self, policy: Policy, tie: DatabaseTie) -> None:
        self._policy = policy
        self._tie = tie
        self._identity = tie.read_identity()
        connection_created.connect(self._check_connection)

    def run[T](self, call: Call[T]) -> T:
        if call.method is JournalOperations.ack_and_claim and self._is_replaced():
            processes.terminate_self()  # Its connections and running jobs belong to the old file.
            raise Unavailable("The database was replaced, so this worker process is restarting.")
        return self._policy.run(call)

    def listener(self) -> Listener | None:
        return self._policy.listener()

    def close(self) -> None:
        self._policy.close()

    def _is_replaced(self) -> bool:
        identity = self._tie.check(StoreClient(self._policy))
        if self._identity and self._identity.isdisjoint(identity):
            return True
        self._identity = identity
        return False

    def _check_connection(self, connection: Any, **_: Any) -> None:
        try:
            if connection.alias == DEFAULT_DB_ALIAS and self._is_replaced():
                raise Unavailable("The database was replaced while this job was running.")
        except Unavailable:
            connection.close()
            raise
