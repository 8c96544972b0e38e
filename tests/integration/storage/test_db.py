"""Connections: the client's over Django's, the worker's own."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from django.db import connection
from django.test import override_settings

from django_belay import client
from django_belay.contract.outcome import Failed
from django_belay.db import postgres
from django_belay.exceptions import ConfigurationError, StorageError, Unavailable
from tests.app import jobs
from tests.integration.manual_worker import park, run

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]


@pytest.fixture
def server_side_binding() -> Iterator[None]:
    """Parameters bound by the server, whose types it must be told."""
    options = connection.settings_dict["OPTIONS"]
    connection.close()
    options["server_side_binding"] = True
    yield
    connection.close()
    del options["server_side_binding"]


@pytest.mark.usefixtures("server_side_binding")
def test_everything_works_with_parameters_bound_by_the_server() -> None:
    job = jobs.once.enqueue(1)
    assert jobs.once.enqueue(1).duplicate
    park("go")
    assert job.signal("go") == [job.id]
    run(Failed(error={"error": "x"}))
    job.retry()
    job.cancel("no need")
    assert len(jobs.echo.enqueue_many([{"value": n} for n in range(3)]).ids) == 3
    assert [found.state for found in client.list_jobs(kind=job.job.kind)] == ["cancelled"]
    assert client.stats()[0].ready == 3


class ReadsFromAReplica:
    """A project's router, whose replica lags behind or, here, is not even there."""

    def db_for_read(self, model: type[Any], **hints: Any) -> str:
        return "replica"


def test_no_call_follows_a_router_to_a_replica() -> None:
    with override_settings(DATABASE_ROUTERS=[ReadsFromAReplica()]):
        job = jobs.once.enqueue(1)
        assert jobs.once.enqueue(1).id == job.id
        assert job.refresh().state == "ready"
        assert [found.id for found in client.list_jobs()] == [job.id]
        run(Failed(error={"error": "x"}))
        job.retry()
        assert client.stats()[0].ready == 1


def test_the_workers_pool_follows_the_options() -> None:
    options = {"pool_size": 3, "statement_timeout": 2, "connect_timeout": 7, "prepare": False}
    with override_settings(BELAY={"STORAGE": {"OPTIONS": options}}):
        session = postgres.worker_session(application_name="belay tests")
    try:
        found = session._options
        assert (found.size, found.statement_timeout_s, found.connect_timeout_s) == (3, 2.0, 7.0)
        assert not found.prepare
        assert session.run("read_clock")
    finally:
        session.close()


def test_a_database_of_another_kind_is_refused(monkeypatch: pytest.MonkeyPatch, settings) -> None:
    settings.BELAY = {"STORAGE": {"BACKEND": "django_belay.storage.postgres"}}
    monkeypatch.setattr(connection, "vendor", "sqlite")
    with pytest.raises(ConfigurationError, match="PostgreSQL"):
        jobs.echo.enqueue(1)


def test_the_drivers_errors_come_as_ours() -> None:
    session = postgres.DjangoSession("default")
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE belay_jobs RENAME COLUMN kind TO sort")
    try:
        with pytest.raises(StorageError):
            session.run("get_job", {"id": 1})
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE belay_jobs RENAME COLUMN sort TO kind")


def test_a_server_that_is_away_is_unavailable_to_a_transaction_in_one_round_trip_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    session = postgres.DjangoSession("default", prepare=True)
    connection.close()
    with monkeypatch.context() as patched:
        patched.setitem(connection.settings_dict, "PORT", "1")
        with pytest.raises(Unavailable):
            session.run_together(["read_clock"], {})
    assert session.run_together(["read_clock"], {})
