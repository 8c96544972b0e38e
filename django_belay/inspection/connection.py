"""The Django connection that reads the journal's index.

If ``DATABASES`` has no entry for the index, each thread creates its connection on first use. Code that
iterates over ``DATABASES`` (backup tools, test runners) does not see it, and tests need not declare it.
"""

from contextlib import suppress
from typing import Any

from django.core.signals import request_finished
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import ConnectionHandler
from django.utils.connection import ConnectionDoesNotExist

from django_belay import conf
from django_belay.databases import with_belay_index


def index_connection(journal: conf.JournalOptions) -> BaseDatabaseWrapper:
    """Return this thread's connection to the index, and make it available under its alias."""
    alias = journal.index_database
    if alias in connections:
        return connections[alias]
    databases = with_belay_index({DEFAULT_DB_ALIAS: {}}, journal.directory, alias=alias)
    try:
        connections[alias].settings_dict["NAME"] = databases[alias]["NAME"]  # follows override_settings()
    except ConnectionDoesNotExist:
        connections[alias] = ConnectionHandler(databases).create_connection(alias)
    return connections[alias]


def close_index(**_: Any) -> None:
    """Close the connection after a request. Django only closes those in ``DATABASES``."""
    journal = conf.get_for_checks().journal
    if journal is not None and journal.index_database not in connections:
        with suppress(ConnectionDoesNotExist):
            connections[journal.index_database].close()


request_finished.connect(close_index, dispatch_uid=__name__)
