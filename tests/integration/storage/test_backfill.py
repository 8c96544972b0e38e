"""A backfill on the caller's connection, whose statements were prepared while the tables were small."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from django.db import connection, transaction

from django_belay import client
from django_belay.db import postgres
from tests.app import jobs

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


def test_statements_are_planned_again_after_a_backfill() -> None:
    job = jobs.echo.enqueue(1)

    def use_client() -> None:
        client.get(job.id).refresh()
        jobs.echo.enqueue(2).cancel(join=True)

    for _ in range(10):
        count_reads(use_client)
    settings = connection.connection.execute(SETTINGS).fetchall()
    with transaction.atomic():
        connection.connection.execute("PREPARE own AS SELECT 1")
        jobs.echo.enqueue_many([{"value": n} for n in range(5 * postgres.REPLAN_AFTER)])
        assert count_reads(use_client) < 100
        assert connection.connection.execute("EXECUTE own").fetchall() == [(1,)]
        assert connection.connection.execute(SETTINGS).fetchall() == settings
