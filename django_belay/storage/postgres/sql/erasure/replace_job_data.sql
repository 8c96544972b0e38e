-- replace_job_data · belay_jobs, belay_steps, belay_signals primary keys
-- Replace one value of a job, or delete a signal. The places are those of Data in records/copied_errors.py.
WITH step AS (
  UPDATE belay_steps AS s SET value = %(data)s::bytea
   WHERE %(place)s::text = 'step' AND s.job_id = %(job_id)s::bigint AND s.name = %(key)s::text
), signal AS (
  UPDATE belay_signals AS s SET payload = %(json)s::jsonb
   WHERE %(place)s::text = 'signal' AND %(json)s::jsonb <> 'null'
     AND s.scope = 'job:' || %(job_id)s::bigint AND s.name = %(key)s::text
), deleted AS (
  DELETE FROM belay_signals AS s
   WHERE %(place)s::text = 'signal' AND %(json)s::jsonb = 'null'
     AND s.scope = 'job:' || %(job_id)s::bigint AND s.name = %(key)s::text
)
UPDATE belay_jobs AS j SET errors = %(json)s::jsonb WHERE %(place)s::text = 'errors' AND j.id = %(job_id)s::bigint
