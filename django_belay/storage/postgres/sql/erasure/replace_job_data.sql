-- replace_job_data · belay_jobs, belay_steps, belay_events, belay_signals primary keys
-- Replace one value of a job. The places are those of Data in records/copied_errors.py.
WITH step AS (
  UPDATE belay_steps AS s SET value = %(data)s::bytea
   WHERE %(place)s::text = 'step' AND s.job_id = %(job_id)s::bigint AND s.name = %(key)s::text
), event AS (
  UPDATE belay_events AS e SET payload = %(json)s::jsonb
   WHERE %(place)s::text = 'event' AND e.job_id = %(job_id)s::bigint AND e.seq::text = %(key)s::text
), signal AS (
  UPDATE belay_signals AS s SET payload = %(json)s::jsonb
   WHERE %(place)s::text = 'signal' AND s.scope = 'job:' || %(job_id)s::bigint AND s.name = %(key)s::text
)
UPDATE belay_jobs AS j SET errors = COALESCE(%(json)s::jsonb, j.errors), result = COALESCE(%(data)s::bytea, j.result)
 WHERE %(place)s::text IN ('errors', 'result') AND j.id = %(job_id)s::bigint
