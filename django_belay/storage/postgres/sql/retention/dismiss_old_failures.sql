-- dismiss_old_failures · belay_x_jobs_unresolved_idx, belay_jobs and belay_signals primary keys
-- unprepared
-- Dismiss the expired failures of tasks, and those of each other kind beyond the newest "keep", which are counted in
-- the kind's signal. Return the IDs by kind. Nothing is ranked until the tasks leave room in the batch.
-- "befores" has the cutoff of each of "kinds", which is a state and a kind, and "before" is the latest of them.
WITH expired AS NOT MATERIALIZED (
  SELECT j.id, j.kind, j.finished_at FROM belay_jobs AS j
   WHERE {is_unresolved} AND j.finished_at <= %(before)s::timestamptz AND {is_before_cutoff}
  UNION ALL
  SELECT j.id, j.kind, j.finished_at FROM belay_jobs AS j
   WHERE j.id = ANY(ARRAY(SELECT g.name::bigint FROM belay_signals AS g
                           WHERE g.scope = '$gave_up' AND g.name ~ '^[0-9]{1,18}$'))
     AND ({is_before_cutoff} AND {has_given_up}) IS TRUE
), chosen AS MATERIALIZED (
  SELECT j.id FROM expired AS j WHERE j.kind = ANY(%(task_kinds)s::text[])
  UNION ALL
  SELECT ranked.id FROM (
    SELECT j.id, row_number() OVER (PARTITION BY j.kind ORDER BY j.finished_at DESC, j.id DESC) AS position
      FROM expired AS j WHERE j.kind <> ALL(%(task_kinds)s::text[]) AND NOT starts_with(j.kind, '$cleanup:')
  ) AS ranked WHERE ranked.position > %(keep)s::int
  LIMIT %(limit)s::int
), locked AS MATERIALIZED (
  SELECT j.id FROM belay_jobs AS j
   WHERE j.id = ANY(ARRAY(TABLE chosen)) AND ({is_problem} AND {is_before_cutoff}) IS TRUE
   ORDER BY j.id FOR NO KEY UPDATE SKIP LOCKED
), dismissed AS (
  UPDATE belay_jobs AS j SET errors = {dismissed_errors} WHERE j.id = ANY(ARRAY(TABLE locked)) RETURNING j.id, j.kind
), counted AS (
  INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
  SELECT '$discarded', d.kind, to_jsonb(count(*)), %(now)s::timestamptz FROM dismissed AS d
   WHERE d.kind <> ALL(%(task_kinds)s::text[])
   GROUP BY d.kind ORDER BY d.kind
  ON CONFLICT (scope, name) DO UPDATE
     SET payload = to_jsonb(EXCLUDED.payload::numeric
                            + CASE jsonb_typeof(s.payload) WHEN 'number' THEN s.payload::numeric ELSE 0 END),
         inserted_at = {signal_timestamp}
)
SELECT d.kind, array_agg(d.id ORDER BY d.id) FROM dismissed AS d GROUP BY d.kind
