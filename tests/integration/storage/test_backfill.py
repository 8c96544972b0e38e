"""A backfill on the caller's connection, whose statements were prepared while the tables were small."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from unittest import mock

import psycopg
import pytest
from django.db import connection, connections, transaction

from django_belay import client
from django_belay.db import postgres
from tests.app import jobs
from tests.app.serial_jobs import take_turn

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]

SETTINGS = "SELECT name, setting FROM pg_settings"


@pytest.fixture(autouse=True)
def quiet_site() -> Iterator[None]:
    connection.close()
    jobs.echo.enqueue_many([{"value": n} for n in range(100)])
    connection.connection.execute("UPDATE belay_jobs SET state = 'succeeded', finished_at = now()")
    connection.connection.execute("VACUUM ANALYZE belay_jobs, belay_signals")
    yield
    connection.close()


def count_reads(operation: Callable[[], object]) -> int:
    query = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables WHERE relname ^@ 'belay_'"
    with transaction.atomic():
        [(before,)] = connection.connection.execute(query)
        operation()
        [(after,)] = connection.connection.execute(query)
    return int(after - before)


def test_unique_jobs_do_not_scan_a_small_table() -> None:
    for order_id in range(10):
        jobs.once.enqueue(order_id)
    assert count_reads(lambda: jobs.once.enqueue_many([{"order_id": n} for n in range(10, 60)])) < 100


@pytest.mark.parametrize("size", [5_000, pytest.param(1, marks=pytest.mark.release)])
def test_statements_are_planned_again_after_a_backfill(size: int) -> None:
    job = jobs.echo.enqueue(1)

    def use_client() -> None:
        client.get(job.id).refresh()
        jobs.echo.enqueue(2).cancel(join=True)

    for _ in range(10):
        count_reads(use_client)
    settings = connection.connection.execute(SETTINGS).fetchall()
    with transaction.atomic():
        connection.connection.execute("PREPARE own AS SELECT 1")
        for _ in range(5_000 // size):
            jobs.echo.enqueue_many([{"value": 1}] * size) if size > 1 else jobs.echo.enqueue(1)
        assert count_reads(use_client) < 100
        assert connection.connection.execute("EXECUTE own").fetchall() == [(1,)]
        assert connection.connection.execute(SETTINGS).fetchall() == settings


def test_plans_are_discarded_rarely_and_also_in_a_pipeline(monkeypatch: pytest.MonkeyPatch) -> None:
    """A serial job's line advances in a pipeline after each insert."""
    monkeypatch.setattr(postgres, "REPLAN_AFTER", 5)
    monkeypatch.setitem(vars(connections["default"]), "_belay_inserts", 0)
    with mock.patch.object(
        psycopg.Cursor, "execute", autospec=True, side_effect=psycopg.Cursor.execute
    ) as spy:
        handles = [take_turn.enqueue(str(n), "a", "") for n in range(20)]
    assert [call.args[1] for call in spy.call_args_list].count("DISCARD PLANS") == 4
    assert {client.get(handle.id).state for handle in handles} == {"ready"}
