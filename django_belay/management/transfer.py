"""The implementation of ``belay_journal export`` and ``import``, which move data between backends."""

import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from datetime import timedelta
from itertools import batched, groupby
from pathlib import Path
from typing import Final

from django.db.transaction import atomic, set_rollback

from django_belay import conf
from django_belay._api import discovery
from django_belay.db import storage_for_client
from django_belay.exceptions import JournalLocked
from django_belay.management.journal_access import release_idle_owner
from django_belay.management.transfer_rules import KeyOrders
from django_belay.registry import registry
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
    with _open_storage(is_importing=False, dry_run=dry_run) as source:
        _check_not_in_use(source)
        if dry_run:
            return source.count()
        return transfer_file.write(path, source, storage=conf.get().backend, progress=progress)


def load(path: Path, *, dry_run: bool, progress: Progress) -> dict[str, int]:
    """Import a file into the configured storage, and return the number of rows per table.

    The whole file is verified before anything is written. On PostgreSQL, the import is one transaction, and
    conflicts with existing rows are printed. A journal cannot be opened after an interrupted import.

    Raises:
        StorageError: The file is damaged or was already imported, or the journal is in use or not empty.
    """
    counts = transfer_file.check(path)
    total, done, conflicts = sum(counts.values()), 0, []
    is_journal = conf.get().journal is not None
    with _open_storage(is_importing=True, dry_run=dry_run) as target:
        if dry_run and is_journal:
            return counts
        now, orders = conf.clock().now(), KeyOrders(to_journal=is_journal)
        for table, rows in _batches(path):
            try:
                if is_journal and table == "crons":
                    conflicts += _pause_external(rows)
                conflicts += target.load(table, rows, now=now)
                orders.note(table, rows)
            except (KeyError, TypeError, ValueError, AttributeError) as error:
                raise TransferError(
                    f"{path} is not a valid export: a row of {table} is invalid ({type(error).__name__}). "
                    "Export the data again, and import it into a new database or journal."
                ) from error
            done += len(rows)
            progress(table, done, total)
        if not dry_run:
            target.finish(now=now)
        if is_journal and (imported := target.count()) != counts:
            raise TransferError(
                f"The imported row counts {imported} do not match those in {path}: {counts}. "
                "Stop all processes that use the storage, and import into a new database or journal."
            )
        for batch in batched(orders.list_records(), BATCH_SIZE, strict=False):
            target.load("steps", list(batch), now=now)
    sys.stderr.writelines(f"{conflict}\n" for conflict in conflicts)
    return {**counts, "conflicts": len(conflicts)} if conflicts else counts


def _pause_external(crons: list[Row]) -> list[str]:
    """Pause the schedules that only another SDK can enqueue, and describe them. On a journal, workers would fire them."""
    foreign = [row for row in crons if row.get("foreign") and not row["paused"]]
    if foreign:
        discovery.import_request_code(runs_jobs=False)
    external = [row for row in foreign if row["kind"] not in registry]
    for row in external:
        row["paused"] = True
    return [
        f"Schedule {row['name']!r} was paused, because only the SDK that stored it knows its job's options."
        for row in external
    ]


def _batches(path: Path) -> Iterator[tuple[str, list[Row]]]:
    """Yield the file's rows in batches, each from a single table."""
    for table, pairs in groupby(transfer_file.read_rows(path), key=lambda pair: pair[0]):
        for batch in batched(pairs, BATCH_SIZE, strict=False):
            yield table, [row for _, row in batch]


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
        raise TransferError(f"The journal is not empty ({summary}). Import into a new journal.")


@contextmanager
def _open_storage(*, is_importing: bool, dry_run: bool) -> Iterator[Transferable]:
    """Open the configured storage. Other writers are excluded, except from an import into PostgreSQL."""
    options = conf.get().journal
    if options is None:
        from django_belay.db.postgres import DjangoSession
        from django_belay.storage.postgres.transfer import PostgresRows

        session = DjangoSession(conf.get().postgres.database)
        with session.transaction(), atomic(session.alias):
            if not is_importing:
                session.run("dump_begin")
            yield PostgresRows(session)
            set_rollback(dry_run, session.alias)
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
        if is_importing:
            _check_empty(rows)
        with journal.importing() if is_importing and not dry_run else nullcontext():
            yield rows
