"""System checks for the journal backend. None of them opens the store."""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from django.conf import settings
from django.core import checks
from django.db import DatabaseError, connections
from django.utils.connection import ConnectionDoesNotExist

from django_belay import conf, steps
from django_belay._compat.django import is_test_run
from django_belay._platform import files, permissions
from django_belay.conf import _default_journal
from django_belay.db.journal_connection import auto_serve_blocker
from django_belay.db.outbox import table
from django_belay.db.outbox.steps import NEEDS_OUTBOX
from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.filesystem import check_store_path
from django_belay.storage.journal.rpc.directory import ROOT, JournalDirectory, is_trusted
from django_belay.utils.masking import mask_secrets

PATH = 'BELAY["STORAGE"]["OPTIONS"]'


def check_journal(journal: conf.JournalOptions, *, is_default: bool) -> Iterator[checks.CheckMessage]:
    """Check the journal's directory, transaction alias, durability and ``auto_serve`` option."""
    # An in-memory database normally means a test run, which uses a temporary journal.
    if not is_default or _default_journal.sqlite_file():
        yield from _check_directory(journal)
    if journal.transaction_alias not in connections:
        yield checks.Error(
            mask_secrets(
                f'{PATH}["transaction_alias"] is {journal.transaction_alias!r}, which is not in DATABASES.'
            ),
            hint=f"Use the database alias of your atomic() blocks: {', '.join(sorted(connections))}.",
            id="belay.E022",
        )
    if journal.durability == "write" and not settings.DEBUG and not is_default:
        yield checks.Warning(
            f'{PATH}["durability"] is "write", so enqueued jobs can be lost if the machine loses power.',
            hint='Remove the option, or set it to "sync".',
            id="belay.W006",
        )
    if any(step.atomic for step in steps.definitions) and _lacks_outbox(journal):
        yield checks.Warning(
            f"Steps with atomic=True will fail because the database {journal.transaction_alias!r} has no outbox.",
            hint=NEEDS_OUTBOX,
            id="belay.W033",
        )
    reason = auto_serve_blocker(journal)
    if journal.auto_serve and not journal.dedicated_owner and reason is not None:
        yield checks.Warning(
            f"This process cannot start a journal owner because {reason}. Unless a worker is running, "
            "every operation has to reopen the journal.",
            hint="Run 'manage.py belay_journal serve' or 'manage.py belay_worker' on the same machine.",
            id="belay.W007",
        )


def check_deployment(journal: conf.JournalOptions, *, is_default: bool) -> Iterator[checks.CheckMessage]:
    """Warn about a missing outbox, and about a default journal on a file system that may lose jobs."""
    if _lacks_outbox(journal):
        yield checks.Warning(
            f"The database {journal.transaction_alias!r} has no outbox, so jobs enqueued inside atomic() are lost "
            "if the process crashes just after the commit, and requests wait while the journal is opened.",
            hint=NEEDS_OUTBOX,
            id="belay.W008",
        )
    error = _default_journal.durability_error(journal.directory) if is_default else None
    if error is None or error.refusal not in ("filesystem_not_durable", "filesystem_not_validated"):
        return
    if error.refusal == "filesystem_not_durable":
        risk = "is on an in-memory file system. Jobs are lost when the machine or container restarts"
    else:
        risk = (
            "is in a temporary directory or on a file system other than ext4, XFS and Btrfs. "
            "Jobs may be lost when the machine restarts or the container is replaced"
        )
    yield checks.Warning(
        f"The default journal directory {journal.directory} {risk}.",
        hint="Move the SQLite database and this directory to a persistent local volume, or set "
        'BELAY["STORAGE"]. If the location is durable, silence this check.',
        id="belay.W016",
    )


def _lacks_outbox(journal: conf.JournalOptions) -> bool:
    """Return whether the outbox is impossible, or is missing from a database that has other tables."""
    with suppress(DatabaseError, ConnectionDoesNotExist):
        connection = connections[alias := journal.transaction_alias]
        if journal.profile == "strict" or connection.vendor not in table.VENDORS:
            return True
        if table.is_supported(alias) and not is_test_run():
            return not table.exists(alias) and bool(connection.introspection.table_names())
    return False


def _check_directory(journal: conf.JournalOptions) -> Iterator[checks.CheckMessage]:
    if not journal.directory:
        return  # Reported as belay.E005.
    directory = Path(journal.directory).absolute()
    problem = _find_directory_problem(directory)
    if problem is not None:
        yield checks.Error(
            f'{PATH}["directory"]: {problem}.',
            hint="Use a directory that is writable by the user who runs Django and the workers.",
            id="belay.E020",
        )
        return
    if directory.exists():
        yield from _check_permissions(directory)
    try:
        store = os.path.realpath(directory / "store")
        check_store_path(store, journal.durability, validated=journal.validated_filesystem)
    except JournalError as error:
        is_location = error.refusal in ("filesystem_not_durable", "filesystem_not_validated")
        problem = f"{directory} may not be durable ({error.details[0]})." if is_location else str(error)
        yield checks.Error(
            f'{PATH}["directory"]: {problem}',
            hint="Keep the journal on ext4, XFS or Btrfs, outside /tmp. If another location is durable, add "
            '"validated_filesystem": True to OPTIONS. For development, add "durability": "write".',
            id="belay.E021",
        )


def _check_permissions(directory: Path) -> Iterator[checks.CheckMessage]:
    """Warn if another user could replace the journal."""
    status, user = directory.stat(), files.user_id()
    if permissions.ARE_INHERITED:
        if not _stays_exposed(directory):
            return
        problem, hint = "is accessible to other users", "Give the journal a directory of its own."
    elif status.st_mode & stat.S_IWOTH:
        problem, hint = "is world-writable", f"chmod o-w {directory}"
    elif user != ROOT and not is_trusted(status.st_uid):  # root may administer another user's journal
        problem, hint = f"is owned by user {status.st_uid}", f"chown {user} {directory}"
    else:
        return
    yield checks.Warning(
        f'{PATH}["directory"]: {directory} {problem}, so another user could replace the journal.',
        hint=hint,
        id="belay.W009",
    )


def _stays_exposed(directory: Path) -> bool:
    with suppress(OSError):  # Opening the journal reports this, and makes a dedicated directory private.
        return permissions.exposes_files(directory) and not JournalDirectory(directory).is_dedicated()
    return False


def _find_directory_problem(directory: Path) -> str | None:
    """Return why the directory, or its nearest existing parent, cannot hold a journal, or ``None``."""
    existing = directory
    while not existing.exists():
        existing = existing.parent
    if not existing.is_dir():
        return f"{existing} is not a directory"
    if not os.access(existing, os.W_OK | os.X_OK):
        return f"{existing} is not writable by the current user ({permissions.describe_user()})"
    return None
