"""The report of a transaction that an interrupted job left open."""

from unittest.mock import Mock

from django.db.utils import ConnectionHandler

from django_belay.db.job_connections.binding import Binding


def test_sqlite_connection_that_was_closed_in_its_block_is_reported(tmp_path, django_db_blocker, caplog):
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}
    connection = ConnectionHandler({"default": settings})["default"]
    with django_db_blocker.unblock():
        connection.set_autocommit(False, force_begin_transaction_with_broken_autocommit=True)
    connection.in_atomic_block = True
    connection.close()
    binding = Binding(connection)
    binding.run, binding.was_interrupted = Mock(job=Mock(id=7)), True
    binding.report_open_transaction()
    assert "Job 7 was interrupted and left a transaction open" in caplog.text
