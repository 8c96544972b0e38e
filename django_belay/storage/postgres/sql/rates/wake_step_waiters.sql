-- wake_step_waiters · the primary keys of belay_jobs, belay_rate and belay_signals
-- Write the result of a search (storage.base.waking), and return the queues of the woken jobs.
-- A null state deletes the line.
-- A job that is locked or has changed since it was read keeps its waiter, for the next search.
WITH {step_line},
wakes AS MATERIALIZED (
  SELECT j.tid, w.*
    FROM json_to_recordset((SELECT %(wakes)s::json))
           AS w (id bigint, name text, state text, until timestamptz, ready_at timestamptz,
                 ticket_key bigint, lifetime_s int, amount int, notice jsonb),
         LATERAL (SELECT j.ctid AS tid FROM belay_jobs AS j
                   WHERE j.id = w.id AND j.state || '' = w.state AND j.ready_at + interval '0' = w.until
                     FOR NO KEY UPDATE SKIP LOCKED) AS j
   LIMIT (SELECT NULL::bigint)
), woken AS (
  UPDATE belay_jobs AS j
     SET ready_at = w.ready_at,
         state = CASE WHEN j.state = 'awaiting' THEN 'ready' ELSE j.state END,
         await_scope = CASE WHEN j.state = 'paused' THEN j.await_scope END,
         await_name = CASE WHEN j.state = 'paused' THEN j.await_name END
    FROM wakes AS w WHERE j.ctid = w.tid
  RETURNING j.id, j.queue, j.state, w.name, w.ticket_key, w.lifetime_s, w.amount, w.notice
), tickets AS (
  INSERT INTO belay_rate (bucket, window_start, count)
  SELECT %(ticket_bucket)s::text, w.ticket_key, w.lifetime_s FROM woken AS w WHERE w.ticket_key IS NOT NULL
   UNION ALL
  SELECT %(amount_bucket)s::text, w.ticket_key, w.amount FROM woken AS w WHERE w.ticket_key IS NOT NULL AND w.amount > 0
  ON CONFLICT (bucket, window_start) DO UPDATE SET count = excluded.count
), notices AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT 'job:' || w.id, %(in_line)s::text, w.notice, %(now)s::timestamptz FROM woken AS w WHERE w.notice IS NOT NULL
  ON CONFLICT (scope, name) DO UPDATE SET payload = excluded.payload
), gone AS MATERIALIZED (
  SELECT s.tid FROM unnest(%(stale)s::text[] || ARRAY (SELECT w.name FROM woken AS w)) AS n (name),
         LATERAL (SELECT s.ctid AS tid FROM belay_signals AS s
                   WHERE s.scope = (SELECT %(scope)s::text) AND s.name = n.name LIMIT 1) AS s
  UNION ALL
  SELECT tid FROM line WHERE (SELECT %(state)s::jsonb) IS NULL
), deleted AS (
  DELETE FROM belay_signals AS s WHERE s.ctid = ANY (ARRAY (TABLE gone))
), state AS (
  UPDATE belay_signals AS s SET payload = %(state)s::jsonb
   WHERE s.ctid = (SELECT tid FROM line WHERE (SELECT %(state)s::jsonb) IS NOT NULL)
), new_line AS (
  SELECT n.payload FROM (SELECT %(state)s::jsonb AS payload) AS n WHERE n.payload IS NOT NULL
),
{due_entry}
SELECT DISTINCT w.queue FROM woken AS w WHERE w.state <> 'paused'
