-- start_fork · belay_jobs primary key
-- Give a new job its step history, and mark it as started so that workers read that history.
WITH job AS (
  UPDATE belay_jobs AS j SET started_at = j.inserted_at
   WHERE j.id = %(job_id)s::bigint
  RETURNING j.id, j.inserted_at
)
INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
SELECT job.id, s.seq, s.name, s.value, 0, 0, job.inserted_at
  FROM job, unnest(%(names)s::text[], %(values)s::bytea[]) WITH ORDINALITY AS s (name, value, seq)
