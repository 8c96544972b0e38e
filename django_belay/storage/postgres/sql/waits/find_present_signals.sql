-- find_present_signals · contract §7, park-and-wake · belay_signals primary key
-- Return the jobs whose awaited signal already exists. To park them, lock their scopes first.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan, and OFFSET 0 makes it look up each signal.
SELECT DISTINCT p.job_id
  FROM unnest((SELECT %(job_ids)s::bigint[]), (SELECT %(scopes)s::text[]), (SELECT %(names)s::text[]),
              (SELECT %(newer_thans)s::timestamptz[])) AS p(job_id, scope, name, newer_than),
       LATERAL (SELECT s.inserted_at FROM belay_signals AS s WHERE s.scope = p.scope AND s.name = p.name OFFSET 0) AS s
 WHERE p.newer_than IS NULL OR s.inserted_at > p.newer_than
