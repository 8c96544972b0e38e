"""The client's use of Django's connection, and the worker's connection pool."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.db import connection
from django.db.models import TextChoices
from django.test import SimpleTestCase, override_settings

from django_belay import client
from django_belay.contract.outcome import Failed
from django_belay.db import postgres
from django_belay.exceptions import ConfigurationError, StorageError, Unavailable
from tests.app import jobs
from tests.integration.manual_worker import park, run
from tests.integration.storage.db_helpers import ReplicaRouter

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]


@pytest.fixture
def server_side_binding() -> Iterator[None]:
    """Enable server-side binding, which requires PostgreSQL to infer each parameter's type."""
    options = connection.settings_dict["OPTIONS"]
    connection.close()
    options["server_side_binding"] = True
    yield
    connection.close()
    del options["server_side_binding"]


@pytest.mark.usefixtures("server_side_binding")
def test_client_works_with_server_side_binding() -> None:
    job = jobs.once.enqueue(1)
    assert jobs.once.enqueue(1).duplicate
    park("go")
    assert job.signal("go") == [job.id]
    run(Failed(error={"error": "x"}))
    job.retry()
    job.cancel("no need")
    assert len(jobs.echo.enqueue_many([{"value": n} for n in range(3)]).ids) == 3
    assert [handle.state for handle in client.list_jobs(kind=job.job.kind)] == ["cancelled"]
    assert client.stats()[0].ready == 3


def test_enqueue_is_prepared_again_after_reconnecting() -> None:
    for _ in range(2):
        connection.close()
        for value in range(3):
            jobs.echo.enqueue(value)
        prepared = connection.connection.execute("SELECT statement FROM pg_prepared_statements").fetchall()
        assert ["INSERT INTO belay_jobs" in text for (text,) in prepared] == [True]
        assert connection.connection.prepare_threshold is None


def test_simple_test_case_blocks_enqueue_on_an_open_connection() -> None:
    class Case(SimpleTestCase):
        pass

    jobs.echo.enqueue(1)
    Case.setUpClass()
    try:
        with pytest.raises(AssertionError, match="not allowed in SimpleTestCase"):
            jobs.echo.enqueue(2)
    finally:
        Case.doClassCleanups()


@pytest.mark.parametrize("prepare", [True, False])
def test_enqueue_binds_choices_and_negative_numbers(settings, prepare: bool) -> None:
    settings.BELAY = {"STORAGE": {"OPTIONS": {"prepare": prepare}}}
    queue = TextChoices("Queue", {"FIRST": "mail"}).FIRST
    row = jobs.echo.using(queue=queue, priority=-(2**31), partition_key=queue).enqueue(1).job
    assert (row.queue, row.priority, row.partition_key) == ("mail", -(2**31), "mail")


def test_client_ignores_replica_routers() -> None:
    with override_settings(DATABASE_ROUTERS=[ReplicaRouter()]):
        job = jobs.once.enqueue(1)
        assert jobs.once.enqueue(1).id == job.id
        assert job.refresh().state == "ready"
        assert [handle.id for handle in client.list_jobs()] == [job.id]
        run(Failed(error={"error": "x"}))
        job.retry()
        assert client.stats()[0].ready == 1


def test_worker_pool_uses_storage_options() -> None:
    options = {"pool_size": 3, "statement_timeout": 2, "connect_timeout": 7, "prepare": False}
    with override_settings(BELAY={"STORAGE": {"OPTIONS": options}}):
        session = postgres.worker_session(application_name="belay tests")
    try:
        actual = session._options
        assert (actual.size, actual.statement_timeout_s, actual.connect_timeout_s) == (3, 2.0, 7.0)
        assert not actual.prepare
        assert session.run("read_clock")
    finally:
        session.close()


def test_other_database_vendors_are_rejected(monkeypatch: pytest.MonkeyPatch, settings) -> None:
    settings.BELAY = {"STORAGE": {"BACKEND": "django_belay.storage.postgres"}}
    monkeypatch.setattr(connection, "vendor", "sqlite")
    with pytest.raises(ConfigurationError, match="PostgreSQL"):
        jobs.echo.enqueue(1)


def test_driver_errors_are_translated() -> None:
    session = postgres.DjangoSession("default")
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE belay_jobs RENAME COLUMN kind TO sort")
    try:
        with pytest.raises(StorageError):
            session.run("get_job", {"id": 1})
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE belay_jobs RENAME COLUMN sort TO kind")


def test_pipelined_transaction_raises_unavailable_during_an_outage(
    monkeypatch: pytest.MonkeyPatch, closed_port: int
) -> None:
    session = postgres.DjangoSession("default", prepare=True)
    connection.close()
    with monkeypatch.context() as patched:
        patched.setitem(connection.settings_dict, "HOST", "127.0.0.1")
        patched.setitem(connection.settings_dict, "PORT", closed_port)
        with pytest.raises(Unavailable):
            session.run_together(["read_clock"], {})
    assert session.run_together(["read_clock"], {})
