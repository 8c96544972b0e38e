-- Finish jobs that have no workflow or parent, checking each job's lease. These outcomes do not depend on
-- cancel_requested. Locked rows are skipped so that they do not block the rest.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
-- The || avoids the index of running jobs, which fills up with dead entries.
-- With a join on id, a plan that was prepared for an empty table would scan the whole primary key. The
-- update by ctid also skips a row that changed after the statement began, as if it were still locked.
c AS (
  SELECT j.ctid AS tid, a.state, a.result, a.error
    FROM unnest((SELECT %(ids)s::bigint[]), (SELECT %(attempts)s::int[]), (SELECT %(leases)s::text[]),
                (SELECT %(states)s::text[]), (SELECT %(results)s::bytea[]), (SELECT %(errors)s::text[]))
           AS a(id, attempt, leased_by, state, result, error),
         LATERAL (SELECT j.ctid FROM belay_jobs AS j
                   WHERE j.id = a.id AND j.attempt = a.attempt AND j.leased_by = a.leased_by
                     AND j.state || '' = 'running'
                     FOR NO KEY UPDATE SKIP LOCKED) AS j
), written AS (
  UPDATE belay_jobs AS j
     SET state = c.state,
         lease_until = NULL,
         leased_by = NULL,
         result = CASE WHEN c.state = 'succeeded' THEN c.result ELSE j.result END,
         errors = {errors},
         finished_at = %(now)s::timestamptz,
         await_scope = CASE WHEN c.state = 'succeeded' THEN NULL ELSE j.await_scope END,
         await_name = CASE WHEN c.state = 'succeeded' THEN NULL ELSE j.await_name END
    FROM c WHERE j.ctid = c.tid
  RETURNING j.id,
            (SELECT pg_notify({channel}, '{"t":"r","id":' || w.job_id || '}')::text
               FROM belay_x_waiters AS w WHERE w.job_id = j.id)
)
