-- mark_starts · contract §3 · belay_jobs, belay_signals and belay_events primary keys
-- Append an event for each attempt that holds its lease and whose signal does not exist. Return a row for each
-- lease that is held, with whether the signal exists and whether the event was written.
-- FOR SHARE keeps the job from being reclaimed until the event is visible to the next attempt.
-- The || avoids the index of running jobs, which fills up with dead entries.
WITH held AS MATERIALIZED (
  SELECT r.id, r.payload, r.now,
         (SELECT true FROM belay_signals AS s WHERE s.scope = r.scope AND s.name = r.name) AS has_signal,
         (SELECT true FROM belay_jobs AS j
           WHERE j.id = r.id AND j.state || '' = 'running' AND j.leased_by = r.leased_by
             FOR SHARE SKIP LOCKED) AS is_free
    FROM json_to_recordset((SELECT %(marks)s::json))
           AS r (id bigint, leased_by text, payload jsonb, scope text, name text, now timestamptz)
   WHERE (SELECT j.state = 'running' AND j.leased_by = r.leased_by FROM belay_jobs AS j WHERE j.id = r.id)
), written AS (
  INSERT INTO belay_events (job_id, seq, payload, inserted_at)
  SELECT held.id, (SELECT COALESCE(MAX(e.seq), 0) + 1 FROM belay_events AS e WHERE e.job_id = held.id),
         held.payload, held.now
    FROM held WHERE held.is_free AND held.has_signal IS NULL
  ON CONFLICT (job_id, seq) DO NOTHING
  RETURNING job_id
)
SELECT held.id, held.has_signal IS NOT NULL, held.id = ANY (ARRAY (SELECT job_id FROM written)) FROM held
