"""The location of the journal in a SQLite project that does not set ``BELAY["STORAGE"]``."""

import os
from typing import Literal
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from django_belay.exceptions import JournalError


def is_applicable() -> bool:
    """Return whether the default database is SQLite.

    Only SQLite implies a single host. With a database server, each host would get its own journal.
    """
    return connections[DEFAULT_DB_ALIAS].vendor == "sqlite"


def sqlite_file(alias: str = DEFAULT_DB_ALIAS) -> str | None:
    """Return the path of a SQLite database, or ``None`` if it is in memory or is not SQLite."""
    connection = connections[alias]
    name = str(connection.settings_dict["NAME"] or "")
    if connection.vendor != "sqlite" or "mode=memory" in name:
        return None
    if name.startswith("file:"):
        name = unquote(urlsplit(name).path)
        if os.path.splitdrive(name[1:])[0]:  # file:///C:/...
            name = name[1:]
    return None if name in ("", ":memory:") else os.path.realpath(name)


def has_deferred_transactions(alias: str) -> bool:
    """Return whether a database is a SQLite file whose transactions begin without the write lock."""
    mode = str(connections[alias].settings_dict["OPTIONS"].get("transaction_mode")).upper()
    return bool(sqlite_file(alias)) and mode not in ("IMMEDIATE", "EXCLUSIVE")


def directory() -> str:
    """Return a directory next to the database file, so that both are on the same volume."""
    file = sqlite_file() or os.path.realpath(os.path.join(getattr(settings, "BASE_DIR", ""), "memory"))
    return f"{file}.belay"


def database_of(journal: str, *, is_default: bool) -> str | None:
    """Return the database file that a journal belongs to, if it is in the default location."""
    if is_default:
        return journal.removesuffix(".belay")  # Not sqlite_file(), which may now be the test database.
    return sqlite_file() if os.path.realpath(journal) == os.path.realpath(directory()) else None


def durability(path: str) -> Literal["sync", "write"]:
    """Return "sync", except on an in-memory file system, where the journal rejects it."""
    error = durability_error(path)
    return "write" if error is not None and error.refusal == "filesystem_not_durable" else "sync"


def durability_error(path: str) -> JournalError | None:
    """Return the error that an explicitly configured journal in this directory would raise, if any."""
    from django_belay.storage.journal.files.filesystem import check_store_path

    try:
        check_store_path(os.path.realpath(os.path.join(path, "store")), "sync", validated=False)
    except JournalError as error:
        return error
    return None
