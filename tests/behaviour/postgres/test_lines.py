"""The cost of advancing serial lines, and lines that other SDKs and transactions change."""

import psycopg
import pytest

from tests.behaviour.operations import add_serial, get_states
from tests.behaviour.postgres.bookmarks_helpers import QUEUE, old_transaction  # noqa: F401 - a fixture
from tests.behaviour.postgres.debounce_helpers import worker  # noqa: F401 - a fixture

# ruff: noqa: F811 - the parameters name those fixtures


@pytest.mark.first_case
@pytest.mark.parametrize("worker", ["worker", "application"], indirect=True)
@pytest.mark.parametrize("is_analyzed", [False, True])
def test_advancing_reads_neither_the_whole_line_nor_other_jobs(worker, connection, clock, is_analyzed):
    for _ in range(12):  # The plans are made for an empty table.
        add_serial(worker.store, clock, "a", queue=QUEUE)
        worker.call(worker.claim(1))
        worker.store.resettle_lines(now=clock.now())
    connection.execute(
        "INSERT INTO belay_jobs (kind, queue, state, meta, inserted_at, started_at, finished_at) "
        "SELECT 'k', 'q', 'failed', CASE WHEN n % 2 = 0 THEN '{\"$serial\": \"a\"}' ELSE '{}' END::jsonb, "
        "       now(), now(), now() FROM generate_series(1, 3000) AS n"
    )
    first, second, *_ = add_serial(worker.store, clock, "a", 3_000, queue=QUEUE)
    if is_analyzed:
        connection.execute("ANALYZE belay_jobs")
    jobs = worker.claim(10)
    assert [job.id for job in jobs] == [first]
    assert worker.count_reads(lambda: worker.call(jobs)) < 100
    assert worker.count_reads(lambda: add_serial(worker.store, clock, "b")) < 100
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE id = %s", [second])
    assert worker.count_reads(lambda: worker.store.resettle_lines(now=clock.now())) < 100
    assert worker.count_reads(lambda: worker.store.find_turn_holder(first)) < 100


def finish_jobs(connection, key, count):
    """Run jobs one at a time. ``key`` is an SQL expression for the serial key and unique key of the job ``n``."""
    connection.execute(
        f"""DO $$ DECLARE added bigint; BEGIN FOR n IN 1..{count} LOOP
              INSERT INTO belay_jobs (kind, queue, state, meta, unique_key, unique_mode, inserted_at)
              VALUES ('k', 'q', 'held', jsonb_build_object('$serial', {key}), {key}, 'incomplete', 'epoch')
              RETURNING id INTO added;
              UPDATE belay_jobs SET state = 'running' WHERE id = added;
              UPDATE belay_jobs SET state = 'succeeded', finished_at = 'epoch' WHERE id = added;
            END LOOP; END $$""".encode()
    )


def test_periodic_sweep_reads_a_finished_job_once_under_an_old_snapshot(
    worker, connection, old_transaction, clock
):
    finish_jobs(connection, "md5(n::text)", 200)
    first, second = add_serial(worker.store, clock, "a", 2)
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE id = %s", [first])
    with worker.store.share_sweep(now=clock.now()) as view:
        view.resettle_workflows(now=clock.now())  # This reads the entries of held jobs, in the table's order.
        assert worker.count_reads(lambda: view.resettle_lines(now=clock.now())) < 20
    assert get_states(worker.store, [second]) == ["ready"]


def test_enqueue_for_a_busy_key_does_not_read_its_finished_jobs(worker, connection, old_transaction, clock):
    finish_jobs(connection, "'a'::text", 100)
    add_serial(worker.store, clock, "a")
    worker.add("x", unique_key="a", unique_mode="incomplete")
    assert worker.count_reads(lambda: add_serial(worker.store, clock, "a")) < 20
    assert worker.count_reads(lambda: worker.add("x", unique_key="a", unique_mode="incomplete")) < 20


def test_sweeper_advances_the_lines_that_another_sdk_left(worker, connection, clock):
    lines = [add_serial(worker.store, clock, key, 3) for key in ("a", "ab", "b")]
    connection.execute(
        "UPDATE belay_jobs SET state = 'failed' WHERE id IN (%s, %s)", [lines[0][0], lines[2][0]]
    )
    assert [worker.store.resettle_lines(now=clock.now()) for _ in range(2)] == [2, 0]
    assert [get_states(worker.store, line).index("ready") for line in lines] == [1, 0, 1]
    with pytest.raises(psycopg.errors.UniqueViolation):  # That SDK's retry would overlap the next job.
        connection.execute("UPDATE belay_jobs SET state = 'ready' WHERE id = %s", [lines[0][0]])


def test_locked_job_is_not_overtaken(worker, connection, behaviour_params, clock):
    ids = add_serial(worker.store, clock, "a", 3, queue=QUEUE)
    with psycopg.connect(**behaviour_params) as operator:
        operator.execute("SELECT FROM belay_jobs WHERE id = %s FOR UPDATE", [ids[1]])
        worker.call(worker.claim(1))
        assert get_states(worker.store, ids) == ["succeeded", "held", "held"]
    worker.store.resettle_lines(now=clock.now())
    assert get_states(worker.store, ids) == ["succeeded", "ready", "held"]
