"""The cost of merging debounced calls, and merges that meet locked rows."""

from datetime import timedelta

import psycopg
import pytest

from django_belay.contract.job import NewJob
from django_belay.records.debounce import current_key, make_call
from tests.behaviour.postgres import debounce_helpers

worker = debounce_helpers.worker


def call(worker, value, *, merge=True):
    jobs, now = (
        [make_call(NewJob(kind="k", input={"v": value}), "key", delay=0, max_delay=None)],
        worker.clock.now(),
    )
    inserted = worker.store.insert_jobs(jobs, now=now)
    return (worker.store.merge_calls(jobs, inserted, now=now) if merge else inserted)[0].job_id


def list_jobs(connection):
    return connection.execute("SELECT state, input ->> 'v' FROM belay_jobs ORDER BY id").fetchall()


@pytest.mark.release
@pytest.mark.parametrize("worker", ["worker", "application"], indirect=True)
@pytest.mark.parametrize("is_analyzed", [False, True])
def test_merge_and_sweep_read_neither_earlier_runs_nor_other_jobs(worker, connection, is_analyzed):
    key = current_key(worker.store.get_job(call(worker, "a")).unique_key)
    for _ in range(200):  # The plans are made for an empty table, and each merge leaves a dead index entry.
        call(worker, "a")
    worker.add("a" * 3_000, state="held", workflow_id="w")
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, unique_key, unique_mode, inserted_at) "
        "SELECT 'k', 'q', 'succeeded', CASE WHEN n %% 2 = 0 THEN %s ELSE md5(n::text) END, 'incomplete', now() "
        "  FROM generate_series(1, 6000) AS n",
        [key],
    )
    if is_analyzed:
        connection.execute("ANALYZE belay_jobs")
    assert worker.count_reads(lambda: call(worker, "b")) < 100
    call(worker, "c", merge=False)
    assert worker.count_reads(lambda: worker.store.resettle_lines(now=worker.clock.now())) < 100
    assert list_jobs(connection)[0] == ("ready", "c")


@pytest.mark.parametrize("worker", ["application"], indirect=True)
def test_insert_does_not_read_the_members_of_a_large_workflow(worker, connection):
    worker.add("a" * 3_000, state="held", workflow_id="w")
    connection.execute("ANALYZE belay_jobs")
    jobs, now = [NewJob(kind="k", workflow_id="new", wf_name="first")], worker.clock.now()
    assert worker.count_reads(lambda: worker.store.insert_workflow(jobs, "new", now=now)) < 10
    assert worker.count_reads(lambda: worker.add("a", unique_key="u", unique_mode="incomplete")) < 10


def test_calls_keep_their_order_if_one_is_locked(worker, connection, behaviour_params, clock):
    older = call(worker, "a", merge=False)
    with psycopg.connect(**behaviour_params) as operator:
        operator.execute("SELECT FROM belay_jobs WHERE id = %s FOR UPDATE", [older])
        assert call(worker, "b") == older
        assert list_jobs(connection) == [("held", "a"), ("held", "b")]
    assert [worker.store.resettle_lines(now=clock.now()) for _ in range(2)] == [1, 0]
    assert list_jobs(connection) == [("ready", "b")]


def test_call_during_a_claim_becomes_the_next_job(worker, connection, behaviour_params, clock):
    first = call(worker, "a")
    with psycopg.connect(**behaviour_params) as other_sdk:
        other_sdk.execute("UPDATE belay_jobs SET state = 'running', started_at = now()")
        assert call(worker, "b") != first
    assert worker.store.resettle_lines(now=clock.advance(timedelta(seconds=1))) == 0
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE id = %s", [first])
    assert worker.store.resettle_lines(now=clock.now()) == 1
    assert list_jobs(connection) == [("succeeded", "a"), ("ready", "b")]


def test_call_that_ran_before_its_own_merge_gets_the_job_that_ran_last(worker, connection, clock):
    """A slow transaction's call has a lower ID than the jobs that ran before it committed."""
    jobs = [make_call(NewJob(kind="k"), "key", delay=0, max_delay=None)]
    [slow] = worker.store.insert_jobs(jobs, now=clock.now())
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, unique_key, unique_mode, inserted_at, finished_at) "
        "VALUES ('k', 'q', 'succeeded', %s, 'incomplete', now(), now() - interval '1 second')",
        [current_key(jobs[0].unique_key)],
    )
    worker.store.resettle_lines(now=clock.now())
    connection.execute("UPDATE belay_jobs SET state = 'failed', finished_at = now() WHERE state = 'ready'")
    [merged] = worker.store.merge_calls(jobs, [slow], now=clock.now())
    assert (merged.job_id, merged.state, merged.duplicate) == (slow.job_id, "failed", False)
