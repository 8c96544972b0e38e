"""The binding of a connection to a database other than PostgreSQL."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from django.db import connections
from django.db.utils import ConnectionHandler, OperationalError

from django_belay._compat.django import list_connections
from django_belay.db.job_connections.binding import Binding


def test_each_thread_and_task_lists_only_its_own_connections():
    def create():
        assert list_connections() == []
        return [connections["default"]], list_connections()

    async def create_in_task():
        return create()

    def create_in_thread():
        return create(), asyncio.run(create_in_task())

    with ThreadPoolExecutor(1) as thread:
        for created, listed in thread.submit(create_in_thread).result():
            assert listed == created


def test_sqlite_connection_that_was_closed_in_its_block_is_reported(tmp_path, django_db_blocker, caplog):
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}
    connection = ConnectionHandler({"default": settings})["default"]
    with django_db_blocker.unblock():
        connection.set_autocommit(False, force_begin_transaction_with_broken_autocommit=True)
    connection.in_atomic_block = True
    connection.close()
    binding = Binding(connection, lambda: True)
    binding.run, binding.was_interrupted = Mock(job=Mock(id=7)), True
    binding.report_open_transaction()
    assert "Job 7 was interrupted and left a transaction open" in caplog.text


@pytest.mark.parametrize(
    ("is_job_thread", "is_usable", "is_kept"),
    [(False, False, False), (False, True, True), (True, False, True)],
)
def test_lost_connection_is_replaced_outside_job_threads(
    tmp_path, django_db_blocker, is_job_thread, is_usable, is_kept
):
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}
    connection = ConnectionHandler({"default": settings, "other": settings})["other"]
    connection.is_usable = lambda: is_usable  # SQLite has no server to lose.
    with django_db_blocker.unblock():
        Binding(connection, lambda: is_job_thread)
        with pytest.raises(OperationalError):
            connection.cursor().execute("SELECT missing")
        first = connection.connection
        connection.cursor().execute("SELECT 1")
    second = connection.connection
    connection.close()
    assert (second is first) is is_kept
