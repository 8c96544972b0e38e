-- append_event_unless_signal · contract §3 · belay_signals, belay_jobs and belay_events primary keys
-- Returns whether the signal exists, and whether the event was written.
WITH signal AS (
  SELECT FROM belay_signals AS s WHERE s.scope = %(scope)s::text AND s.name = %(name)s::text
), job AS (
  SELECT j.id FROM belay_jobs AS j
   WHERE j.id = %(job_id)s::bigint AND {same_job} AND NOT EXISTS (SELECT FROM signal) FOR KEY SHARE
), written AS (
  INSERT INTO belay_events (job_id, seq, payload, inserted_at)
  SELECT job.id,
         (SELECT COALESCE(MAX(e.seq), 0) + 1 FROM belay_events AS e WHERE e.job_id = job.id),
         %(payload)s::jsonb, %(now)s::timestamptz
    FROM job
  ON CONFLICT (job_id, seq) DO NOTHING
  RETURNING seq
)
SELECT EXISTS (SELECT FROM signal), EXISTS (SELECT FROM written)
