"""Query plans. The number of rows that a frequent statement reads must not grow with the table."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

import psycopg
import pytest

from django_belay.storage.postgres import pipeline, statements
from django_belay.storage.postgres.bookmark import Bookmark, mark_params
from django_belay.storage.postgres.pool import PoolSession
from django_belay.storage.postgres.statements import statement
from tests.behaviour.postgres import claim_plan_helpers
from tests.behaviour.postgres.claim_plan_helpers import (
    MAX_ROWS,
    NOW,
    assert_reads_few_rows,
    claim_params,
    explain,
    explain_generic,
    limited_params,
)

connection = claim_plan_helpers.connection
database_params = claim_plan_helpers.database_params
session = claim_plan_helpers.session

pytestmark = pytest.mark.release

BACKLOG = 30_000
LIMITED_CLAIMS = ("claim_limited", "claim_partitioned")
CLAIMS = ("claim", "find_claimable", *LIMITED_CLAIMS)


@pytest.fixture
def backlog(connection: psycopg.Connection[Any]) -> psycopg.Connection[Any]:
    """A connection to a database with many claimable and unclaimable jobs."""
    for priority, ready_at, state in (
        (0, "%(now)s::timestamptz - make_interval(secs => n)", "ready"),
        (0, "NULL", "ready"),
        (-5, "%(now)s::timestamptz + make_interval(secs => n)", "ready"),
        (0, "%(now)s::timestamptz - make_interval(secs => n)", "awaiting"),
        (0, "NULL", "awaiting"),
        (-5, "%(now)s::timestamptz - make_interval(secs => n)", "held"),
        (-5, "%(now)s::timestamptz - make_interval(secs => n)", "succeeded"),
    ):
        connection.execute(
            f"INSERT INTO belay_jobs (kind, queue, priority, ready_at, state, inserted_at, await_scope, await_name) "
            f"SELECT 'k', 'q', {priority}, {ready_at}, '{state}', %(now)s, 's' || n, 'n' "
            f"FROM generate_series(1, {BACKLOG}) AS n".encode(),
            {"now": NOW},
        )
    connection.execute("ANALYZE belay_jobs")
    return connection


def test_claim_does_not_scan_backlog(backlog: psycopg.Connection[Any]) -> None:
    marks = mark_params({"q": Bookmark(marks={-9: (NOW, 1), 0: (NOW - timedelta(hours=1), 1), 9: (NOW, 1)})})
    plain = {"is_fair": False, "is_per_key": False, "mirror": None}
    variants = {}, marks, plain, plain | marks
    for name, get_plan, changes in product(CLAIMS, (explain, explain_generic), variants):
        plan = get_plan(backlog, name, limited_params(**changes))
        assert_reads_few_rows(plan, name, get_plan.__name__)
        scans = [node for node in plan if node["Node Type"] == "Seq Scan" and node["Actual Loops"]]
        assert not any(node["Relation Name"] == "belay_jobs" for node in scans), name
    root = explain(backlog, "claim", claim_params(takes=[1]))[0]
    assert root["Shared Hit Blocks"] + root["Shared Read Blocks"] < 150


def test_list_used_queues_does_not_scan_backlog(backlog: psycopg.Connection[Any]) -> None:
    assert_reads_few_rows(explain(backlog, "list_used_queues", {}))


def test_queue_kinds_does_not_scan_backlog(backlog: psycopg.Connection[Any]) -> None:
    assert_reads_few_rows(explain(backlog, "queue_kinds", {}))


def test_queue_stats_do_not_scan_waits_for_expired_ones(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, ready_at, inserted_at, await_scope, await_name) "
        "SELECT 'k', 'q', 'awaiting', %(now)s::timestamptz + make_interval(secs => NULLIF(n %% 2, 0) * (9999 - n)),"
        "       %(now)s, 's', 'n' FROM generate_series(1, 10010) AS n",
        {"now": NOW},
    )
    connection.execute("ANALYZE belay_jobs")
    params = {"now": NOW, "cap": 100, "total": 100, "waiting_total": 100}
    assert_reads_few_rows(explain(connection, "queue_stats", params))


def test_queue_stats_do_not_scan_jobs_that_are_not_due(connection: psycopg.Connection[Any]) -> None:
    """Count buffers too, because a plan doesn't report the entries that an index scan passes over."""
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, priority, ready_at, inserted_at) "
        "SELECT 'k', 'q', (ARRAY['ready', 'ready', 'ready', 'awaiting', 'held'])[1 + n %% 5], n %% 2,"
        "       %(now)s::timestamptz + make_interval(secs => n - 10), %(now)s FROM generate_series(1, 40000) AS n",
        {"now": NOW},
    )
    connection.execute("VACUUM ANALYZE belay_jobs")
    params = {"now": NOW, "cap": 100_000, "total": 1_000_000, "waiting_total": 1_000}
    plan = explain(connection, "queue_stats", params)
    assert max(node["Actual Rows"] + node.get("Rows Removed by Filter", 0) for node in plan) < 1_100
    assert plan[0]["Shared Hit Blocks"] + plan[0]["Shared Read Blocks"] < 130


def test_queue_stats_do_not_scan_unfrozen_jobs(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, ready_at, inserted_at, meta) "
        "SELECT 'k', 'q', 'ready', %(now)s::timestamptz - make_interval(secs => n), %(now)s,"
        "       jsonb_build_object('$unfrozen_at', %(ms)s::bigint) FROM generate_series(1, 10000) AS n",
        {"now": NOW, "ms": int(NOW.timestamp() * 1000)},
    )
    connection.execute("ANALYZE belay_jobs")
    plan = explain(connection, "queue_stats", {"now": NOW, "cap": 100, "total": 100, "waiting_total": 100})
    assert max(node["Actual Rows"] + node.get("Rows Removed by Filter", 0) for node in plan) == 1_000


def test_delete_jobs_does_not_scan_signals(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_signals SELECT 'job:' || n, '$state', '1', %s FROM generate_series(1, 20000) AS n",
        [NOW],
    )
    connection.execute("ANALYZE belay_signals")
    params = {"ids": list(range(1, 501)), "signals": ["$state", "$diverged", "$enqueued"]}
    scans = [node for node in explain(connection, "delete_jobs", params) if node["Node Type"] == "Seq Scan"]
    assert "belay_signals" not in [node["Relation Name"] for node in scans]


def test_prune_signals_reads_one_page_of_those_that_are_kept(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "WITH job AS (INSERT INTO belay_jobs (kind, queue, state, inserted_at)"
        "             SELECT 'k', 'q', 'awaiting', %(now)s FROM generate_series(1, 5000) RETURNING id) "
        "INSERT INTO belay_signals SELECT 'job:' || id, 'go', '1', %(now)s::timestamptz - make_interval(secs => id)"
        "  FROM job",
        {"now": NOW},
    )
    connection.execute("ANALYZE belay_jobs, belay_signals")
    params: dict[str, Any] = {
        "kept_with_job": [],
        "kept_while_unfinished": [],
        "kept_for_recipient": [],
        "kept_in_line": [],
    }
    params |= {"older_than": NOW, "page": 100, "limit": 500}
    for since, get_plan in product((None, NOW - timedelta(hours=1)), (explain, explain_generic)):
        assert_reads_few_rows(get_plan(connection, "prune_signals", {**params, "since": since}))


def test_claim_does_not_scan_short_queues(connection: psycopg.Connection[Any]) -> None:
    """With many short queues, reading and sorting a whole queue can look cheapest to the planner."""
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, ready_at, inserted_at, await_scope, await_name) "
        "SELECT 'k', 'q' || n / 2 %% 30, CASE n %% 2 WHEN 0 THEN 'ready' ELSE 'awaiting' END,"
        "       %(now)s::timestamptz - make_interval(secs => n), %(now)s, 's', 'n'"
        f"  FROM generate_series(1, {BACKLOG}) AS n".encode(),
        {"now": NOW},
    )
    connection.execute("VACUUM ANALYZE belay_jobs")
    params = claim_params(queues=[f"q{n}" for n in range(5)], takes=[2] * 5, limited=[])
    for get_plan in (explain, explain_generic):
        plan = get_plan(connection, "claim", params)
        assert plan[0]["Actual Rows"] == 11  # Ten jobs, and the summary row.
        assert_reads_few_rows(plan, get_plan.__name__)


def test_claim_does_not_scan_table_that_was_analyzed_while_empty(connection: psycopg.Connection[Any]) -> None:
    connection.execute("VACUUM ANALYZE belay_jobs")
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, ready_at, inserted_at) "
        f"SELECT 'k', 'q', %(now)s, %(now)s FROM generate_series(1, {BACKLOG})".encode(),
        {"now": NOW},
    )
    assert_reads_few_rows(explain(connection, "claim", claim_params(limited=[])))


def _count_plans(session: PoolSession, name: str, params: dict[str, Any]) -> list[tuple[int, int]]:
    """Run a statement 12 times on one connection and return its generic and custom plan counts."""
    with session.transaction() as transaction:
        for _ in range(12):
            transaction.run(name, params)
        return transaction.connection.execute(
            "SELECT generic_plans, custom_plans FROM pg_prepared_statements WHERE statement LIKE %s",
            [f"-- {name} %"],
        ).fetchall()


@pytest.mark.parametrize("name", CLAIMS)
def test_prepared_claim_uses_generic_plan(session: PoolSession, name: str) -> None:
    """Planning a claim takes longer than running it."""
    assert _count_plans(session, name, limited_params()) == [(12, 0)]


def test_generic_plan_is_forced_only_on_statements_written_for_one(
    session: PoolSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "numbered_statement", lambda _: ("SHOW plan_cache_mode", ()))
    modes = session.run_together(["claim", "find_passed", "claim", "get_job"], {})
    assert [mode for [(mode,)] in modes] == ["force_generic_plan", "auto"] * 2


def test_plan_prepared_for_empty_table_does_not_scan_later_backlog(
    session: PoolSession, connection: psycopg.Connection[Any]
) -> None:
    connection.execute("VACUUM ANALYZE belay_jobs")
    params = {**make_params("apply_changes"), **limited_params(takes=[1], take=1, width=3)}

    def run_all(transaction: Any) -> None:
        for name in ("apply_changes", *CLAIMS):
            transaction.run(name, params)

    rows_read = (
        "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'belay_jobs'"
    )
    with session.transaction() as transaction:
        for _ in range(12):
            run_all(transaction)
        transaction.connection.execute(
            "INSERT INTO belay_jobs (kind, queue, state, inserted_at, ready_at) "
            "SELECT 'k', 'q', 'ready', %(now)s, %(now)s FROM generate_series(1, 1000)",
            {"now": NOW},
        )
        [(before,)] = transaction.connection.execute(rows_read)
        run_all(transaction)
        [(after,)] = transaction.connection.execute(rows_read)
    assert 0 < after - before < 50


FREQUENT_STATEMENTS = (
    "affected_members",
    "apply_changes",
    "find_present_signals",
    "find_signal",
    "get_short_histories",
    "get_run_statuses",
    "lock_advisory",
    "lock_rows",
    "read_rows",
    "put_signal",
    "put_steps",
    "renew_leases",
    "signal_parents",
)


def test_frequent_statements_use_generic_plans(
    session: PoolSession, connection: psycopg.Connection[Any]
) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at) "
        f"SELECT 'k', 'q', 'succeeded', %(now)s FROM generate_series(1, {BACKLOG})".encode(),
        {"now": NOW},
    )
    connection.execute("VACUUM ANALYZE belay_jobs")
    for name in FREQUENT_STATEMENTS:
        [(generic, _)] = _count_plans(session, name, make_params(name))
        assert generic > 0, name


def test_signal_does_not_scan_waiting_jobs_that_the_statistics_omit(
    connection: psycopg.Connection[Any],
) -> None:
    insert = (
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, await_scope, await_name) "
        "SELECT 'k', 'q', %s, now(), 'job:' || n, 'go' FROM generate_series(1, 5000) AS n"
    )
    connection.execute(insert, ["succeeded"])
    connection.execute("VACUUM ANALYZE belay_jobs")
    connection.execute(insert, ["awaiting"])
    for name in ("put_signal", "wake_awaiting"):
        params = {**make_params("put_signal"), "scope": "job:9", "job_id": 9, "workflow_id": "w"}
        assert_reads_few_rows(explain_generic(connection, name, params), name)


def make_params(name: str) -> dict[str, Any]:
    """Return parameters that run the statement on a job that does not exist."""
    param_names = re.findall(r"%\((\w+)\)s", statement(name))
    values: dict[str, Any] = {
        "blockers": "{}",
        "ids": [0], "leases": ["n:1:1"], "states": ["succeeded"], "until": NOW, "now": NOW,
        "changes": '[{"id": 0, "attempt": 1, "leased_by": "n:1:1"}]',
        "parents": [0], "classes": [1], "wait_ms": "1000", "idle_ms": "60000", "newer_thans": [None],
        "job_ids": [0], "names": ["s"], "data": b"1",
        "steps": '[{"id": 0, "name": "s", "start": 1, "size": 1, "usd_micros": 0, "tokens": 0}]',
        "scopes": ["job:0"], "scope": "job:0", "name": "go", "newer_than": None, "payload": "1",
        "to_job": True, "job_id": 0, "workflow_id": None,
        "workflow_ids": ["w"], "pinned_at": NOW, "pinned_ats": [NOW], "usd_micros": 0, "tokens": 0, "value": b"1",
    }  # fmt: skip
    return {param: values[param] for param in param_names}


def test_recording_a_step_does_not_read_a_long_history(connection: psycopg.Connection[Any]) -> None:
    """The statistics describe short histories, as they do when a long job starts."""
    connection.execute(
        "INSERT INTO belay_jobs (id, kind, queue, state, leased_by, inserted_at) "
        "VALUES (0, 'k', 'q', 'running', 'n', now());"
        "INSERT INTO belay_steps (job_id, seq, name) SELECT n, 1, 's' FROM generate_series(1, 5000) AS n;"
        "ANALYZE belay_steps;"
        "INSERT INTO belay_steps (job_id, seq, name) SELECT 0, n, n FROM generate_series(1, 1000) AS n"
    )
    params = {
        **make_params("put_steps"), "job_id": 0, "name": "a", "value": b"1", "usd_micros": 0, "tokens": 0,
        "now": NOW, "leased_by": "n", "scope": "s", "step": "b", "sent_at": None, "pinned_at": None,
    }  # fmt: skip
    for name in ("put_steps", "clear_signal_in_run"):
        assert_reads_few_rows(explain(connection, name, params))


PRUNE_PARAMS = {
    "keeps_problems": True,
    "state": "succeeded",
    "groups": ["succeeded  k"],
    "befores": [NOW - timedelta(hours=1)],
    "afters": [None],
    "after_ids": [0],
    "limits": [100],
}


def test_pruning_does_not_read_retained_jobs(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, finished_at) "
        "SELECT 'k', 'q', 'succeeded', %(now)s, %(now)s::timestamptz - make_interval(days => n / 29950)"
        f"  FROM generate_series(1, {BACKLOG}) AS n".encode(),
        {"now": NOW},
    )
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, meta, inserted_at, finished_at) "
        "SELECT 'k', 'q', 'succeeded', %(meta)s, %(old)s, %(old)s FROM generate_series(1, 1000)",
        {"meta": '{"$retention": {"succeeded": "forever"}}', "old": NOW - timedelta(days=9)},
    )
    connection.execute("VACUUM ANALYZE belay_jobs")
    groups = explain(connection, "list_retention_groups", PRUNE_PARAMS)
    assert groups[0]["Actual Rows"] == 2
    assert_reads_few_rows(groups)
    plan = explain(connection, "find_prunable", PRUNE_PARAMS)
    assert plan[0]["Actual Rows"] == 51
    assert_reads_few_rows(plan)


def test_pruning_reads_only_the_failure_handlers_of_expired_jobs(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, finished_at) "
        "SELECT 'k', 'q', 'cancelled', %(old)s, %(old)s FROM generate_series(1, 9)",
        {"old": NOW - timedelta(days=9)},
    )
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, unique_key, unique_mode) "
        "SELECT 'alert', 'q', 'ready', now(), '$on_failure:' || n * n || ':alert', 'incomplete'"
        f"  FROM generate_series(1, {BACKLOG}::bigint) AS n".encode()
    )
    connection.execute("VACUUM ANALYZE belay_jobs")
    plan = explain(
        connection, "find_prunable", PRUNE_PARAMS | {"state": "cancelled", "groups": ["cancelled  k"]}
    )
    assert plan[0]["Actual Rows"] == 9
    assert "belay_x_jobs_key_idx" in [node.get("Index Name") for node in plan if node["Actual Loops"]]
    # If the collation ignores punctuation, the range of job 1 includes the handlers of jobs 10 and 100.
    if connection.execute("SELECT ':9' < '0' OR ':0' > '9'").fetchone() == (True,):
        assert_reads_few_rows(plan)


@pytest.mark.parametrize(
    ("name", "params"), [("find_passed", limited_params()), ("find_prunable", PRUNE_PARAMS)]
)
def test_paginated_statements_are_not_prepared(
    session: PoolSession, name: str, params: dict[str, Any]
) -> None:
    """A generic plan assumes that a parameterized LIMIT returns a tenth of the rows."""
    assert _count_plans(session, name, params) == []


def test_lookups_by_id_do_not_scan_running_jobs(connection: psycopg.Connection[Any]) -> None:
    """The index of running jobs looks small to the planner, but holds every job run since the last vacuum."""
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at) "
        f"SELECT 'k', 'q', 'succeeded', %(now)s FROM generate_series(1, {BACKLOG})".encode(),
        {"now": NOW},
    )
    connection.execute("VACUUM ANALYZE belay_jobs")
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, attempt, leased_by, lease_until, inserted_at) "
        "SELECT 'k', 'q', 'running', 1, 'n:1:1', %(now)s, %(now)s FROM generate_series(1, 1000)",
        {"now": NOW},
    )
    for name in ("apply_changes", "find_current_leases", "flag_cancel", "renew_leases"):
        for get_plan in (explain, explain_generic):
            for node in get_plan(connection, name, {**make_params(name), "ids": [1]}):
                rows = node["Actual Rows"] * max(node["Actual Loops"], 1)
                removed = node.get("Rows Removed by Filter", 0) + node.get("Rows Removed by Join Filter", 0)
                assert rows + removed <= MAX_ROWS, (
                    name,
                    get_plan.__name__,
                    node["Node Type"],
                    node.get("Index Name"),
                )


def test_settlement_reads_only_affected_members(connection: psycopg.Connection[Any]) -> None:
    """The workflow consists of chains of ten members, plus a member that depends on all the others."""
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, workflow_id, wf_name, wf_deps) "
        "SELECT 'k', 'q', CASE n %% 10 WHEN 0 THEN 'ready' ELSE 'held' END, %(now)s, 'w', 'm' || n,"
        "       CASE n %% 10 WHEN 0 THEN '{}' ELSE ARRAY['m' || (n - 1)] END"
        f"  FROM generate_series(0, {BACKLOG}) AS n".encode(),
        {"now": NOW},
    )
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, workflow_id, wf_name, wf_deps) "
        "SELECT 'k', 'q', 'held', %(now)s, 'w', 'last', array_agg(wf_name ORDER BY id) FROM belay_jobs",
        {"now": NOW},
    )
    finished = connection.execute(
        "SELECT id, wf_name FROM belay_jobs WHERE state = 'ready' ORDER BY id LIMIT 20"
    ).fetchall()
    params = {
        "states": ["succeeded"] * len(finished),
        "ids": [job_id for job_id, _ in finished],
        "blockers": "{}",
    }
    for analyze in (False, True):
        if analyze:
            connection.execute("VACUUM ANALYZE belay_jobs")
        for get_plan in (explain, explain_generic):
            plan = get_plan(connection, "affected_members", params)
            assert plan[0]["Actual Rows"] == 40 + 1  # The last member has a new blocker.
            assert_reads_few_rows(plan, f"{analyze=}", get_plan.__name__)


#: The sweeper's statements, with the cursor of each statement's first page.
SWEEP_CURSORS = {
    "find_expired": datetime(1970, 1, 1, tzinfo=UTC),
    "find_leaseless": None,
}


def test_sweep_does_not_read_ready_or_finished_jobs(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, ready_at, finished_at, workflow_id) "
        "SELECT 'k', 'q', CASE n %% 2 WHEN 0 THEN 'succeeded' ELSE 'ready' END, %(now)s, %(now)s,"
        "       CASE n %% 2 WHEN 0 THEN %(now)s::timestamptz END, 'w' || n"
        f"  FROM generate_series(1, {BACKLOG}) AS n".encode(),
        {"now": NOW},
    )
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, await_scope, await_name, parent_id) "
        "SELECT 'k', 'q', 'awaiting', %(now)s, 'job:' || n, CASE n %% 2 WHEN 0 THEN 'go' ELSE '$children' END, n - 1"
        "  FROM generate_series(1, 20) AS n",
        {"now": NOW},
    )
    connection.execute("VACUUM ANALYZE belay_jobs")
    page = {"now": NOW, "after_id": 0, "limit": 100}
    for name, after in SWEEP_CURSORS.items():
        for get_plan in (explain, explain_generic):
            assert_reads_few_rows(
                get_plan(connection, name, {**page, "after": after}), name, get_plan.__name__
            )


@pytest.mark.parametrize("analyzed_rows", [0, 3, BACKLOG])
def test_sliced_claim_reads_only_its_own_counters(
    connection: psycopg.Connection[Any], analyzed_rows: int
) -> None:
    insert = "INSERT INTO belay_rate SELECT (ARRAY['b', 'm', n::text])[n %% 3 + 1], %s * n, 1 FROM generate_series(1, %s) AS n"
    connection.execute("ALTER TABLE belay_rate SET (autovacuum_enabled = false)")
    connection.execute(insert, [1, analyzed_rows])
    connection.execute("VACUUM ANALYZE belay_rate")
    connection.execute(insert, [-1, BACKLOG])
    connection.execute("INSERT INTO belay_jobs (kind, queue, inserted_at) VALUES ('k', 'q', now())")
    for name, get_plan in product((*LIMITED_CLAIMS, "find_passed_per_key"), (explain, explain_generic)):
        plan = get_plan(connection, name, limited_params(passed=["a"]))
        assert any(node.get("Relation Name") == "belay_rate" and node["Actual Loops"] for node in plan)
        assert_reads_few_rows(plan, name, get_plan.__name__)


@pytest.mark.release
def test_statements_about_one_schedule_do_not_read_the_others(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "WITH g AS (SELECT n::text AS name FROM generate_series(1, %s) AS n),"
        " c AS (INSERT INTO belay_crons (name, expression, worker, updated_at) SELECT name, '', 'k', now() FROM g),"
        " x AS (INSERT INTO belay_x_crons (name) SELECT name FROM g),"
        " s AS (INSERT INTO belay_x_cron_slots SELECT name, now(), now() FROM g)"
        " INSERT INTO belay_jobs (kind, queue, cron_name, cron_slot, inserted_at)"
        " SELECT 'k', 'q', j.*, now() FROM g,"
        " LATERAL (VALUES (name, now()), ('1', now() - name::int * interval '1 min')) AS j",
        [BACKLOG],
    )
    connection.execute("ANALYZE")
    for name in ("find_crons", "list_cron_names", "last_cron_slots", "list_cron_records"):
        for get_plan in (explain, explain_generic):
            plan = get_plan(connection, name, {"names": ["1", "unknown"], "limit": 2})
            assert_reads_few_rows(plan, name, get_plan.__name__)
            assert plan[0]["Total Cost"] < 1_000


def test_cleanup_scan_does_not_read_older_jobs(connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, inserted_at, started_at, finished_at) "
        "SELECT 'k', 'q', 'failed', 'epoch', 'epoch', 'epoch' FROM generate_series(1, %s)",
        [BACKLOG],
    )
    connection.execute("ANALYZE belay_jobs")
    assert_reads_few_rows(explain(connection, "find_needing_cleanup", {"since": NOW, "limit": 200}))


def test_unique_insert_uses_the_index_of_a_small_table(connection: psycopg.Connection[Any]) -> None:
    """A prepared statement keeps this plan while the table grows."""
    params: dict[str, Any] = dict.fromkeys(statements.numbered_statement("insert_unique")[1])
    params |= {"kind": "k", "queue": "q", "input": "{}", "meta": "{}", "priority": 0, "max_attempts": 1}
    params |= {"unique_key": "a", "unique_mode": "always", "now": NOW}
    connection.execute(statement("insert_unique").encode(), params)
    connection.execute("ANALYZE belay_jobs")
    assert "Seq Scan" not in [node["Node Type"] for node in explain(connection, "insert_unique", params)]
