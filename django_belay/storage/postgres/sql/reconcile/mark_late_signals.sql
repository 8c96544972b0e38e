-- mark_late_signals · contract §8.1 · belay_signals, belay_jobs and belay_steps primary keys
-- Mark the jobs that have continued without one of these signals, which were sent to them.
-- The conditions on payloads and steps only save work: records/unread_signals.py decides what moves.
-- Earlier releases did not move signals. Those that are well older than the continuation stay there.
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT DISTINCT '$in_transit', lpad(sent.job_id::text, 19, '0') || 0, to_jsonb(sent.job_id), %(now)s::timestamptz
  FROM unnest((SELECT %(job_ids)s::bigint[]), (SELECT %(names)s::text[])) AS sent (job_id, name)
 CROSS JOIN LATERAL (
   SELECT j.finished_at FROM belay_jobs AS j WHERE j.id = sent.job_id AND {has_continued} OFFSET 0) AS link
 CROSS JOIN LATERAL (
   SELECT s.inserted_at FROM belay_signals AS s
    WHERE s.scope = 'job:' || sent.job_id AND s.name = sent.name
      AND link.finished_at < s.inserted_at + interval '1 minute'
      AND (s.name ~ '#\d+$' AND s.payload ?& '{approved,by}') IS NOT TRUE
   OFFSET 0) AS s
 WHERE (SELECT 1 FROM belay_steps AS w
         WHERE w.job_id = sent.job_id
           AND w.name > '$await:' || sent.name || ':' AND w.name < '$await:' || sent.name || ':z'
           AND position(convert_to(replace(to_char(s.inserted_at AT TIME ZONE 'UTC',
                 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), '.000000', ''), 'UTF8') IN w.value) > 0
         LIMIT 1) IS NULL
 ORDER BY 2
ON CONFLICT DO NOTHING
