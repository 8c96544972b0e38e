-- Write changes to jobs, and notify the clients that wait for one to finish.
-- Each change applies only if its job still has the given state, attempt and lease holder. Rows that another
-- transaction has locked are skipped so that they do not block the rest.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan. The LIMIT only lowers the estimated
-- number of rows, so that the update does not scan a small table.
-- The || avoids the index of running jobs, which fills up with dead entries.
-- With a join on id, a plan that was prepared for an empty table would scan the whole primary key. The
-- update by ctid also skips a row that changed after the statement began, as if it were still locked.
c AS (
  SELECT j.ctid AS tid, a.*
    FROM json_to_recordset((SELECT %(changes)s::json))
           AS a(id bigint, old_state text, attempt int, leased_by text, state text, attempt_delta int,
                ready_at timestamptz, set_ready_at bool, result bytea, error text, finished_at timestamptz,
                await_scope text, await_name text, keep_await bool, adds_attempt bool, log jsonb),
         LATERAL (SELECT j.ctid FROM belay_jobs AS j
                   WHERE j.id = a.id AND j.attempt = a.attempt AND j.leased_by IS NOT DISTINCT FROM a.leased_by
                     AND j.state || '' = COALESCE(a.old_state, 'running')
                     FOR NO KEY UPDATE SKIP LOCKED) AS j
   LIMIT (SELECT NULL::bigint)
), written AS (
  UPDATE belay_jobs AS j
     SET state = c.state,
         lease_until = NULL,
         leased_by = NULL,
         attempt = j.attempt + COALESCE(c.attempt_delta, 0),
         max_attempts = CASE WHEN c.adds_attempt THEN LEAST(j.max_attempts, 2147483646) + 1 ELSE j.max_attempts END,
         ready_at = CASE WHEN c.set_ready_at THEN c.ready_at ELSE j.ready_at END,
         result = CASE WHEN c.state = 'succeeded' THEN c.result ELSE j.result END,
         errors = {errors},
         finished_at = c.finished_at,
         await_scope = CASE WHEN c.keep_await THEN j.await_scope ELSE c.await_scope END,
         await_name = CASE WHEN c.keep_await THEN j.await_name ELSE c.await_name END
    FROM c WHERE j.ctid = c.tid
  RETURNING j.id, j.state, j.unique_key, j.meta ->> '$serial' AS serial_key,
            j.cancel_requested AND j.unique_mode = 'incomplete' AS may_have_successor, j.finished_at, c.log,
            (SELECT pg_notify({channel}, '{"t":"r","id":' || w.job_id || '}')::text
               FROM belay_x_waiters AS w WHERE w.job_id = j.id AND j.finished_at IS NOT NULL)
)
