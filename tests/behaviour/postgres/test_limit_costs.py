"""What a step's limits cost: the statements of a call, and the rows that they read among many keys."""

from contextlib import suppress
from unittest import mock

import psycopg
import pytest

from django_belay import Cost, step
from django_belay.records.quotas import Quota
from django_belay.records.slices import hash_key
from django_belay.storage.postgres.pipeline import PipelinedTransaction
from tests.behaviour.workbench import Workbench

RATES = {
    "crm": (Quota(allowed=9, period_s=60, per_key=True),),
    "gpt": (
        Quota(unit="tokens", allowed=900, period_s=60, per_key=True),
        Quota(unit="running", allowed=9, per_key=True),
    ),
    "plan": (Quota(unit="tokens", allowed=900, resets="daily", timezone="UTC", per_key=True),),
}
# Give other keys the rows of the one that has called, and a hold, a ticket and a line.
ADD_KEYS = """
CREATE OR REPLACE TEMPORARY VIEW keys AS SELECT md5(n::text) AS hash FROM generate_series(%(first)s, %(last)s) AS n;
INSERT INTO belay_rate SELECT replace(bucket, %(hash)s, hash), window_start, count FROM belay_rate, keys
 WHERE strpos(bucket, %(hash)s) > 0;
INSERT INTO belay_x_usage SELECT name, period, hash, key, schema_name, usd_micros, tokens FROM belay_x_usage, keys
 WHERE key_hash = %(hash)s;
INSERT INTO belay_rate SELECT '$ticket:2:"gpt":' || hash, 2^62, 1 FROM keys;
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT s.*, '{}', now() FROM keys, LATERAL (VALUES ('$running:"gpt":' || hash, '1'), ('$rate_line', '"gpt":' || hash)) AS s
"""
ROWS_READ = """
SELECT sum(pg_stat_get_xact_tuples_returned(oid))::int FROM pg_class WHERE relname ^@ 'belay_' AND relkind IN ('i', 'r')
"""


class RollBack(Exception):
    pass


def list_statements(store, clock, **options):
    """Run a job that makes one call, and return the name and the parameters of each of its statements."""
    bench, call = (
        Workbench(store, clock, rates=RATES),
        step(name="ask", cost=Cost(tokens=1), **options)(lambda key: 1),
    )
    bench.define(lambda: call(7))
    bench.add()
    clock.advance(0.001)
    run, send = bench.prepare(), PipelinedTransaction.send
    with mock.patch.object(PipelinedTransaction, "send", autospec=True, side_effect=send) as spy:
        bench.runner.execute(run)
    return [call.args[1:] for call in spy.call_args_list if call.args[1] != "get_run_status"]


def count_rows(store, statements):
    with suppress(RollBack), store.session.transaction() as transaction:
        transaction.run("read_meta")  # Begin the transaction.
        [(before,)] = transaction.connection.execute(ROWS_READ.encode())
        for name, params in statements:
            transaction.run(name, params)
        [(after,)] = transaction.connection.execute(ROWS_READ.encode())
        raise RollBack
    return after - before


@pytest.mark.parametrize(
    ("rate", "names"),
    [
        ("crm", "put_steps"),
        (["crm", "gpt"], "put_steps settle_step_units"),
        (["crm", "gpt", "plan"], "lock_for_paid_step charge_caps put_steps settle_step_units"),
    ],
)
def test_call_pays_only_for_the_quotas_that_it_has(postgres_store, clock, rate, names):
    statements = list_statements(postgres_store, clock, rate=rate, rate_key="key")
    assert [name for name, _ in statements] == ["lock_quotas", "take_step_unit", *names.split()]


@pytest.mark.merge
@pytest.mark.parametrize("analyze", ["", "ANALYZE"])
def test_call_reads_as_many_rows_among_10_000_keys_as_among_100(
    postgres_store, clock, behaviour_params, analyze
):
    statements, counts = list_statements(postgres_store, clock, rate=list(RATES), rate_key="key"), []
    with psycopg.connect(
        **behaviour_params, autocommit=True, cursor_factory=psycopg.ClientCursor
    ) as connection:
        for first, last in (2, 100), (101, 10_000):
            connection.execute(
                f"{ADD_KEYS}; {analyze}", {"hash": hash_key("7"), "first": first, "last": last}
            )
            counts.append(count_rows(postgres_store, statements))
    # A small table may be scanned, and the first run leaves a few dead rows.
    assert counts[1] <= min(counts[0] + 10, 50), counts
