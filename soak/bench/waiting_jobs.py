"""Create many waiting jobs on PostgreSQL, by running a few and copying their rows."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

import psycopg

from soak.bench.site import start_worker

KINDS = ("first", "serial", "signal", "timeout", "message", "sleep", "parent", "workflow")

# Each copy of the sample has its own IDs, keys and scopes. The copies were enqueued evenly over the last
# 20 days, so that most of their signals are older than SIGNAL_TTL.
COPY_JOBS = """
INSERT INTO belay_jobs (
  id, kind, queue, state, input, meta, ready_at, await_scope, await_name, workflow_id, wf_name, wf_deps,
  unique_key, unique_mode, parent_id, inserted_at, started_at
)
SELECT j.id + c.shift, j.kind, j.queue, j.state, j.input,
       CASE WHEN j.meta ? '$serial' THEN jsonb_build_object('$serial', md5(j.meta::text || c.shift)) ELSE j.meta END,
       j.ready_at - c.age,
       CASE WHEN j.await_scope = 'job:' || j.id THEN 'job:' || j.id + c.shift
            WHEN starts_with(j.await_scope, '$inbox:') THEN '$inbox:' || md5(j.await_scope || c.shift)
            ELSE j.await_scope END,
       j.await_name, md5(j.workflow_id || c.shift), j.wf_name, j.wf_deps,
       replace(j.unique_key, ':' || j.parent_id || ':', ':' || j.parent_id + c.shift || ':'),
       j.unique_mode, j.parent_id + c.shift, j.inserted_at - c.age, j.started_at - c.age
  FROM copies AS c CROSS JOIN belay_jobs AS j ORDER BY 1
"""
COPY_STEPS = """
INSERT INTO belay_steps (job_id, seq, name, value, inserted_at)
SELECT s.job_id + c.shift, s.seq, s.name,
       CASE WHEN starts_with(s.name, '$spawn:')
            THEN convert_to('[' || (convert_from(s.value, 'UTF8')::jsonb ->> 0)::bigint + c.shift || ']', 'UTF8')
            ELSE s.value END,
       s.inserted_at - c.age
  FROM copies AS c CROSS JOIN belay_steps AS s ORDER BY 1, 2
"""
COPY_SIGNALS = """
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT moved.scope, s.name, replace(s.payload::text, s.scope, moved.scope)::jsonb, s.inserted_at - c.age
  FROM copies AS c CROSS JOIN belay_signals AS s
 CROSS JOIN LATERAL (SELECT 'job:' || substr(s.scope, 5)::bigint + c.shift AS scope) AS moved
 WHERE starts_with(s.scope, 'job:') ORDER BY c.shift
"""
COPIES = """
CREATE TEMPORARY TABLE copies AS
SELECT n * %(size)s::bigint AS shift, interval '20 days' * (1 - n / %(copies)s::float) AS age
  FROM generate_series(1, %(copies)s::int - 1) AS n
"""


def enqueue_sample(kind: str) -> None:
    """Enqueue one or two jobs that will wait for a month or longer."""
    from django_belay import workflows
    from soak.bench import jobs

    if kind == "serial":
        jobs.takes_turns.enqueue("account")
        jobs.takes_turns.enqueue("account")
    elif kind == "workflow":
        flow = workflows.Workflow()
        flow.add("first", jobs.sleeps)
        flow.add("second", jobs.sleeps, deps=["first"])
        flow.enqueue()
    else:
        functions = {
            "first": jobs.races,
            "signal": jobs.awaits,
            "timeout": jobs.awaits_until,
            "message": jobs.receives,
            "sleep": jobs.sleeps,
            "parent": jobs.awaits_child,
        }
        functions[kind].enqueue()


def fill(dsn: str, kinds: Sequence[str], count: int) -> None:
    """Create about ``count`` waiting jobs, unless the database was filled by an earlier run."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        if connection.execute("SELECT FROM belay_jobs WHERE id >= %s LIMIT 1", [count]).rowcount:
            return
        started = time.perf_counter()
        connection.execute("TRUNCATE belay_jobs, belay_steps, belay_signals RESTART IDENTITY")
        for kind in kinds:
            enqueue_sample(kind)
        assert start_worker("--until-empty", "--verbosity", "0").wait(timeout=120) == 0
        [(size,)] = connection.execute("SELECT max(id) FROM belay_jobs")
        copies = math.ceil(count / size)
        with connection.transaction():
            psycopg.ClientCursor(connection).execute(COPIES, {"size": size, "copies": copies})
            for statement in (COPY_JOBS, COPY_STEPS, COPY_SIGNALS):
                connection.execute(statement)
            connection.execute("DELETE FROM belay_x_nodes")  # An export would wait for them to expire.
            connection.execute("SELECT setval('belay_jobs_id_seq', max(id)) FROM belay_jobs")
        connection.execute("VACUUM ANALYZE")
        print(f"Created {size * copies:,} jobs in {time.perf_counter() - started:.0f} s.", flush=True)
