-- dismiss_jobs · belay_jobs primary key
-- Mark the last error of the failed jobs, as mark_dismissed() in contract/error_entry.py does.
WITH job AS (
  SELECT j.id, j.state FROM belay_jobs AS j WHERE j.id = ANY(%(ids)s::bigint[]) ORDER BY j.id FOR NO KEY UPDATE
), changed AS (
  UPDATE belay_jobs AS j
     SET errors = (
       SELECT (e.entries - -1) || jsonb_build_array(
                CASE WHEN e.entries = '[]' THEN '{}'
                     WHEN jsonb_typeof(e.entries -> -1) = 'object' THEN e.entries -> -1
                     ELSE jsonb_build_object('error', e.entries -> -1) END || '{"dismissed": true}')
         FROM (SELECT '[]'::jsonb || j.errors OFFSET 0) AS e (entries))
    FROM job
   WHERE j.id = job.id AND job.state = 'failed'
)
SELECT job.id, job.state FROM job
