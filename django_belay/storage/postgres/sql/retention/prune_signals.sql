-- prune_signals · contract §8.7, §11 · belay_x_signals_age_idx, belay_jobs primary key and workflow index
-- Keep the signals of the jobs and workflows that have not succeeded, which may still need them or be retried.
-- The kept_* parameters list the reserved records that have each lifetime in records/reserved.py.
-- Scalar subqueries are used because a join might scan all jobs for a few signals.
-- Examine one page of signals from "since" on. Return the number deleted, and the time at which the next page
-- starts, which is null after the last page.
WITH next_page AS MATERIALIZED (
  SELECT s.inserted_at FROM belay_signals AS s
   WHERE s.inserted_at > COALESCE(%(since)s::timestamptz, '-infinity') AND s.inserted_at <= %(older_than)s::timestamptz
   ORDER BY s.inserted_at OFFSET %(page)s::int LIMIT 1
), old AS (
  SELECT s.scope, s.name FROM belay_signals AS s
   WHERE s.inserted_at >= COALESCE(%(since)s::timestamptz, '-infinity')
     AND s.inserted_at <= COALESCE((SELECT inserted_at FROM next_page), %(older_than)s::timestamptz)
     AND (SELECT 1 FROM belay_jobs AS j
           WHERE j.id = CASE WHEN s.scope ~ '^job:[1-9][0-9]{0,17}$' THEN substr(s.scope, 5)::bigint
                             WHEN s.scope ^@ ANY(%(kept_while_unfinished)s::text[]) THEN {subscriber} END
             AND (s.name = ANY(%(kept_with_job)s::text[]) OR j.state <> 'succeeded')) IS NULL
     AND (SELECT 1 FROM belay_jobs AS j
           WHERE j.workflow_id = CASE WHEN s.scope LIKE 'wf:%%' THEN substr(s.scope, 4) END
             AND j.state NOT IN ('succeeded', 'failed', 'cancelled') LIMIT 1) IS NULL
     AND (SELECT 1 FROM belay_jobs AS j
           WHERE j.workflow_id = CASE WHEN s.scope LIKE 'wf:%%' THEN substr(s.scope, 4) END
             AND j.state IN ('failed', 'cancelled') LIMIT 1) IS NULL
     AND CASE WHEN s.scope ^@ ANY(%(kept_in_line)s::text[]) THEN 1
              WHEN s.scope = ANY(%(kept_for_recipient)s::text[]) THEN (
           SELECT 1 FROM belay_jobs AS j
            WHERE j.id = {last_job} AND j.state <> 'succeeded' AND {may_receive})
         END IS NULL
   ORDER BY s.inserted_at
   LIMIT %(limit)s::int
     FOR UPDATE SKIP LOCKED
), deleted AS (
  DELETE FROM belay_signals AS s USING old WHERE s.scope = old.scope AND s.name = old.name RETURNING 1
)
SELECT count(*), (SELECT inserted_at FROM next_page) FROM deleted
