"""Leave the rows that many finished jobs would have left, without running them. See ``soak.bench.snapshot``."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from django_belay.records import step_lines
from django_belay.records.quotas import Quota
from django_belay.records.slices import hash_key
from django_belay.records.step_limits import StepLimit, make_ticket

#: The number of jobs that are copied, and that then pass through each state together.
ROUND = 50
#: The children whose acks share one signal to their parent.
ACK_GROUP = 10
AGE = timedelta(minutes=30)

# Each round copies the jobs that have run, with new keys unless same_keys is set. Children get the parent that will
# be enqueued next.
JOBS = """
DO $$ DECLARE base bigint; added bigint[]; at timestamptz; BEGIN
  CREATE TEMPORARY TABLE model ON COMMIT DROP AS
  SELECT j.*, row_number() OVER (ORDER BY j.id) AS n FROM belay_jobs AS j ORDER BY j.id DESC LIMIT %(size)s;
  base := (SELECT max(id) FROM model) - (SELECT min(n) FROM model) + 1;
  FOR round IN 0..%(rounds)s - 1 LOOP
    at := now() - %(age)s + round * interval '10 ms';
    WITH copy AS (
      SELECT m.*, base + round * %(size)s + m.n AS new_id, md5(round || ':' || m.n) AS digest,
             m.meta ? '$serial' OR m.unique_key LIKE '$debounce:%%' AS is_held FROM model AS m
    ), signals AS (
      INSERT INTO belay_signals (scope, name, payload, inserted_at)
      SELECT 'job:' || c.new_id, s.name, s.payload, at FROM copy AS c JOIN belay_signals AS s ON s.scope = 'job:' || c.id
    ), jobs AS (
      INSERT INTO belay_jobs (id, kind, queue, state, input, meta, unique_key, unique_mode, parent_id, ready_at, inserted_at)
      SELECT new_id, kind, queue, CASE WHEN is_held THEN 'held' ELSE 'ready' END, input,
             CASE WHEN meta ? '$serial' AND NOT %(same_keys)s THEN meta || jsonb_build_object('$serial', digest) ELSE meta END,
             replace(regexp_replace(unique_key, '[^:]+$', digest), '$debounce:', '$debounce-next:'), unique_mode,
             CASE WHEN parent_id IS NOT NULL THEN %(parent_id)s END, at, at
        FROM copy ORDER BY n RETURNING id)
    SELECT array_agg(id) INTO added FROM jobs;
    UPDATE belay_jobs SET state = 'ready', unique_key = replace(unique_key, '$debounce-next:', '$debounce:')
     WHERE id = ANY (added) AND state || '' = 'held';
    FOR run IN 1..%(runs)s LOOP
      UPDATE belay_jobs SET state = 'running', attempt = 1, started_at = at, lease_until = at + '30 s' WHERE id = ANY (added);
      EXIT WHEN run = %(runs)s;
      UPDATE belay_jobs SET state = 'ready', lease_until = NULL, ready_at = at + '1 min' WHERE id = ANY (added);
      UPDATE belay_jobs SET ready_at = at + '1 s' WHERE id = ANY (added);
    END LOOP;
    UPDATE belay_jobs SET state = 'succeeded', result = 'null', lease_until = NULL, finished_at = at WHERE id = ANY (added);
  END LOOP;
  PERFORM setval('belay_jobs_id_seq', %(parent_id)s - 1);
END $$
"""
CHILDREN_SIGNALS = """
DO $$ BEGIN
  INSERT INTO belay_signals (scope, name, payload, inserted_at) VALUES ('job:' || %(parent_id)s, '$children', '{}', now());
  FOR n IN 1..%(count)s LOOP
    UPDATE belay_signals SET inserted_at = now() - %(age)s + n * interval '1 ms'
     WHERE scope = 'job:' || %(parent_id)s AND name = '$children';
  END LOOP;
END $$
"""
WAITERS = """
INSERT INTO belay_signals (scope, name, payload, inserted_at) SELECT %(scope)s, unnest(%(names)s::text[]), '{}', %(at)s;
INSERT INTO belay_rate (bucket, window_start, count) SELECT %(bucket)s, unnest(%(tickets)s::bigint[]), 1;
DELETE FROM belay_signals WHERE scope = %(scope)s;
DELETE FROM belay_rate WHERE bucket = %(bucket)s
"""
# Its table is analyzed while it is full. With the statistics of an empty one, its statements scan whole indexes.
PGQUEUER_JOBS = """
DO $$ DECLARE added bigint[]; ids bigint[]; BEGIN
  WITH jobs AS (
    INSERT INTO pgqueuer (priority, status, entrypoint, created, updated, heartbeat, execute_after)
    SELECT 0, 'queued', 'noop', at, at, at, at
      FROM generate_series(1, %(rounds)s * %(size)s), LATERAL (SELECT now() - %(age)s AS at) AS t
    RETURNING id)
  SELECT array_agg(id ORDER BY id) INTO added FROM jobs;
  ANALYZE pgqueuer;
  FOR round IN 1..%(rounds)s LOOP
    ids := added[(round - 1) * %(size)s + 1 : round * %(size)s];
    UPDATE pgqueuer SET status = 'picked', queue_manager_id = gen_random_uuid() WHERE id = ANY (ids);
    DELETE FROM pgqueuer WHERE id = ANY (ids);
  END LOOP;
END $$
"""


def add_history(connection: psycopg.Connection[Any], workload: str, count: int) -> None:
    """Add about ``count`` finished jobs. The last ``ROUND`` jobs in the table serve as their models."""
    cursor = psycopg.ClientCursor(connection)
    params: dict[str, Any] = {"rounds": count // ROUND, "size": ROUND, "age": AGE}
    if workload == "pgqueuer":
        cursor.execute(PGQUEUER_JOBS, params)
        return
    [(last_id,)] = cursor.execute("SELECT max(id) FROM belay_jobs")
    params |= {"parent_id": last_id + count + 1, "same_keys": workload == "serial-50-keys"}
    cursor.execute(JOBS, params | {"runs": 2 if workload == "step-limit" else 1})
    if workload == "children":
        cursor.execute(CHILDREN_SIGNALS, params | {"count": count // ACK_GROUP})
    if workload == "step-limit":
        cursor.execute(WAITERS, _list_waiters(count))


def _list_waiters(count: int) -> dict[str, Any]:
    """Return the places and tickets of jobs that have each parked once for the limit."""
    limit = StepLimit(name="bench", key_hash=hash_key(""), quotas=(Quota(allowed=1, period_s=1),))
    group, start = step_lines.get_group(limit.key_hash, "bench", 0, ""), datetime.now(UTC) - AGE
    times = [start + timedelta(milliseconds=number) for number in range(count)]
    return {
        "at": start,
        "scope": step_lines.get_scope(limit.name),
        "names": [step_lines.get_waiter_name(group, at, 1) for at in times],
        "bucket": limit.ticket_bucket,
        "tickets": [make_ticket(1, at) for at in times],
    }
