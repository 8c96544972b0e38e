"""The implementation of ``belay_journal export`` and ``import``, which move data between backends."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from itertools import groupby, islice
from pathlib import Path
from typing import Final

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.exceptions import JournalLocked
from django_belay.management.journal_access import release_idle_owner
from django_belay.storage import transfer_file
from django_belay.storage.transfer import Row, Transferable
from django_belay.storage.transfer_file import Progress, TransferError

#: A worker is considered stopped after this long without a heartbeat.
WORKER_TIMEOUT: Final = timedelta(seconds=60)
BATCH_SIZE: Final = 500


def export(path: Path, *, dry_run: bool, progress: Progress) -> dict[str, int]:
    """Export the configured storage to a file, and return the number of rows per table.

    Raises:
        TransferError: Jobs, workers or a journal owner are running, or the file already exists.
    """
    with _open_storage(is_importing=False) as source:
        _check_not_in_use(source)
        if dry_run:
            return source.count()
        return transfer_file.write(path, source, storage=conf.get().backend, progress=progress)


def load(path: Path, *, dry_run: bool, progress: Progress) -> dict[str, int]:
    """Import a file into the configured storage, and return the number of rows per table.

    The whole file is verified before anything is written. On PostgreSQL, the import is one transaction. A
    journal cannot be opened after an interrupted import.

    Raises:
        TransferError: The file is damaged, or the storage is in use or not empty.
    """
    counts = transfer_file.check(path)
    total, done = sum(counts.values()), 0
    with _open_storage(is_importing=not dry_run) as target:
        _check_not_in_use(target)
        _check_empty(target)
        if dry_run:
            return counts
        now = conf.clock().now()
        for table, rows in _batches(path):
            try:
                target.load(table, rows, now=now)
            except (KeyError, TypeError, ValueError, AttributeError) as error:
                raise TransferError(
                    f"{path} is not a valid export: a row of {table} is invalid ({type(error).__name__}). "
                    "Export the data again, and import it into a new database or journal."
                ) from error
            done += len(rows)
            progress(table, done, total)
        target.finish(now=now)
        imported = target.count()
        if imported != counts:
            raise TransferError(
                f"The imported row counts {imported} do not match those in {path}: {counts}. "
                "Stop all processes that use the storage, and import into a new database or journal."
            )
    return counts


def _batches(path: Path) -> Iterator[tuple[str, list[Row]]]:
    """Yield the file's rows in batches, each from a single table."""
    for table, pairs in groupby(transfer_file.read_rows(path), key=lambda pair: pair[0]):
        rows = (row for _, row in pairs)
        while batch := list(islice(rows, BATCH_SIZE)):
            yield table, batch


def _check_not_in_use(storage: Transferable) -> None:
    if running := storage.count_running():
        raise TransferError(
            f"Jobs are still running ({running:,}). Stop the workers, wait for any remaining leases to "
            "expire, and run 'manage.py belay_sweeper' to reclaim those jobs."
        )
    if alive := storage.list_live_workers(since=conf.clock().now() - WORKER_TIMEOUT):
        raise TransferError(
            f"Workers are still running: {', '.join(sorted(alive))}. "
            f"Stop them and try again in {WORKER_TIMEOUT.seconds} seconds."
        )


def _check_empty(target: Transferable) -> None:
    counts = {table: count for table, count in target.count().items() if count}
    if counts:
        summary = ", ".join(f"{table}: {count:,}" for table, count in counts.items())
        raise TransferError(f"The storage is not empty ({summary}). Import into a new database or journal.")


@contextmanager
def _open_storage(*, is_importing: bool) -> Iterator[Transferable]:
    """Open the configured storage for exclusive use by this process."""
    options = conf.get().journal
    if options is None:
        from django_belay.db.postgres import DjangoSession
        from django_belay.storage.postgres.transfer import PostgresRows

        session = DjangoSession(conf.get().postgres.database)
        with session.transaction() as transaction:
            transaction.run("load_begin")
            yield PostgresRows(session, transaction)
        return
    from django_belay.db import journal_connection
    from django_belay.storage.journal.store.transfer import JournalRows

    if options.profile == "strict" and is_importing:
        raise TransferError("Cannot import into a journal with the 'strict' profile. Use 'belay' instead.")
    journal = journal_connection.journal_directory(options)
    release_idle_owner(journal.store)
    try:
        owner = journal_connection.open_owner(journal, options, wait_s=journal_connection.LOCK_TIMEOUT_S)
    except JournalLocked as error:
        pid = journal.find_owner()
        raise TransferError(
            f"Another process{f' ({pid})' if pid else ''} is serving the journal {journal.directory}. Stop all "
            "workers, 'belay_journal serve' and any web process or shell that has used the journal."
        ) from error
    with closing(owner):
        if outbox := storage_for_client().outbox:
            outbox.deliver(owner.storage)
        rows = JournalRows(owner.storage)
        if not is_importing:
            yield rows
            return
        _check_empty(rows)
        with journal.importing():
            yield rows
