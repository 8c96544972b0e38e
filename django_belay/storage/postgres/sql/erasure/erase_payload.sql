-- erase_payload · belay_jobs, belay_steps, belay_events, belay_signals primary keys
-- Erase all application data in every link of a finished job, keeping its structure and counters.
-- See records/erasure.py and records/kept_keys.py for its names and keys.
-- Arrays are used because a join might scan a table whose statistics are out of date.
WITH link AS MATERIALIZED ({links}), job AS (
  SELECT j.id, j.state, j.meta, left(encode(sha256(convert_to({address}, 'UTF8')), 'hex'), 32) || ':' AS inbox,
         CASE WHEN starts_with(j.unique_key, '$spawn:') THEN
                CASE WHEN (SELECT p.input <> '{"$erased": true}' FROM belay_jobs AS p WHERE p.id = j.parent_id) IS NOT TRUE
                     THEN '$spawn:' || j.parent_id || ':(erased):' || j.id END
              WHEN NOT j.unique_key ^@ ANY(%(unchosen)s::text[]) THEN
                '$erased:' || left(encode(sha256(convert_to(j.unique_key, 'UTF8')), 'hex'), 32)
                || COALESCE(CASE j.unique_mode WHEN 'window' THEN substring(j.unique_key FROM '@[0-9]+$') END, '')
         END AS new_key
    FROM belay_jobs AS j WHERE j.id = ANY(ARRAY(SELECT link.id FROM link)) ORDER BY j.id FOR UPDATE
), erased AS (
  UPDATE belay_jobs AS j
     SET input = '{"$erased": true}', partition_key = NULL, await_scope = NULL, await_name = NULL,
         unique_key = COALESCE(job.new_key, j.unique_key),
         -- Another SDK may have used the key again since an earlier job with it was erased.
         unique_mode = CASE WHEN j.unique_mode = 'incomplete' OR (
                              SELECT k.id FROM belay_jobs AS k WHERE k.unique_key = job.new_key AND k.id <> j.id
                                 AND k.unique_mode IN ('window', 'always') LIMIT 1) IS NULL THEN j.unique_mode END,
         meta = '{"$erased": true}'::jsonb || (
           SELECT COALESCE(jsonb_object_agg(k.name, j.meta -> k.name), '{}')
             FROM unnest(%(kept)s::text[]) AS k (name) WHERE j.meta -> k.name IS NOT NULL),
         result = CASE WHEN j.result IS NULL OR {has_continued} THEN j.result
                       ELSE convert_to('{"$erased":true}', 'UTF8') END,
         errors = (
           SELECT COALESCE(jsonb_agg(jsonb_strip_nulls(jsonb_build_object(
                    'error', '$erased',
                    'reason', CASE WHEN starts_with(j.kind, '$cleanup:') AND e.entry ->> 'reason' = ANY(%(reasons)s::text[])
                                   THEN e.entry -> 'reason' END,
                    'dismissed', CASE WHEN e.entry -> 'dismissed' = 'true' THEN true END,
                    'expected', CASE WHEN e.entry -> 'expected' = 'true' THEN true END,
                    'attempt', CASE WHEN jsonb_typeof(e.entry -> 'attempt') = 'number'
                                    THEN e.entry -> 'attempt' END)) ORDER BY e.n), '[]')
             FROM jsonb_array_elements(CASE jsonb_typeof(j.errors) WHEN 'array' THEN j.errors ELSE '[]' END)
                    WITH ORDINALITY AS e(entry, n))
    FROM job
   WHERE j.id = job.id
     -- A link that finished while this waited for its lock may have a continuation that the snapshot lacks.
     AND ARRAY(SELECT link.state FROM link UNION SELECT job.state FROM job) <@ '{succeeded,failed,cancelled}'
  RETURNING j.id, j.state, j.queue
), children AS (
  UPDATE belay_jobs AS j SET unique_key = '$spawn:' || j.parent_id || ':(erased):' || j.id
   WHERE j.parent_id = ANY(ARRAY(SELECT erased.id FROM erased)) AND j.id > j.parent_id
     AND j.state || '' IN ('succeeded', 'failed', 'cancelled') AND starts_with(COALESCE(j.unique_key, ''), '$spawn:')
     -- COALESCE keeps the planner from scanning the index of the jobs that have a key.
     AND COALESCE(j.unique_key, '') <> '$spawn:' || j.parent_id || ':(erased):' || j.id
), steps AS (
  UPDATE belay_steps AS s
     SET value = CASE WHEN s.value IS NOT NULL THEN convert_to('{"$erased":true}', 'UTF8') END,
         name = CASE WHEN s.name ^@ ANY(%(kept_steps)s::text[]) THEN s.name
                     WHEN starts_with(s.name, '$spawn:') THEN '$spawn:(erased ' || numbered.n || ')'
                     WHEN starts_with(s.name, '$') THEN '$erased:' || numbered.n
                     ELSE '(erased ' || numbered.n || ')' END
    FROM (SELECT t.job_id, t.name, row_number() OVER (PARTITION BY t.job_id ORDER BY t.seq, t.inserted_at, t.name) AS n
            FROM belay_steps AS t WHERE t.job_id = ANY(ARRAY(SELECT erased.id FROM erased))) AS numbered
   WHERE s.job_id = ANY(ARRAY(SELECT erased.id FROM erased)) AND s.job_id = numbered.job_id AND s.name = numbered.name
), events AS (
  UPDATE belay_events AS e SET payload = '{"$erased": true}'
   WHERE e.job_id = ANY(ARRAY(SELECT erased.id FROM erased))
), signals AS (
  DELETE FROM belay_signals AS s WHERE s.scope = ANY(ARRAY(SELECT 'job:' || erased.id FROM erased))
), messages AS (
  DELETE FROM belay_signals AS s USING job AS j JOIN erased USING (id)
   WHERE s.scope = ANY(%(deleted)s::text[]) AND s.name > j.inbox AND s.name < j.inbox || 'z' AND {may_receive}
     AND (SELECT 1 FROM belay_jobs AS j
           WHERE j.id = {last_job} AND j.state NOT IN ('succeeded', 'failed', 'cancelled')
             AND {may_receive}) IS NULL
), replies AS (
  UPDATE belay_signals AS s SET payload = '{}' FROM job JOIN erased USING (id)
   WHERE s.scope = ANY(%(emptied)s::text[]) AND s.name > job.inbox AND s.name < job.inbox || 'z'
     AND s.payload -> 'job' = to_jsonb(job.id)
)
SELECT job.state, erased.state, erased.queue FROM job LEFT JOIN erased USING (id) ORDER BY job.id DESC LIMIT 1
