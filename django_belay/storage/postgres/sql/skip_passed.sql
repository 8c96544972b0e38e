-- skip_passed · belay_x_jobs_part_*, belay_x_jobs_awaiting_idx
-- unprepared
-- For each priority, return the position of the first job whose key is not in "passed", or else the present,
-- and the number of keys. A loose index scan reads one row per key and priority, whatever the key's backlog.
-- Return nothing if the index does not exist.
WITH RECURSIVE head AS (
  (SELECT hashtextextended({key}, 0) AS hash, j.priority, j.ready_at, j.id FROM belay_jobs AS j
    WHERE j.state = 'ready' AND j.queue = %(queue)s::text
      AND EXISTS (SELECT FROM pg_catalog.pg_index AS i
                   WHERE i.indexrelid = to_regclass(%(index)s::text) AND i.indisvalid)
    ORDER BY 1, j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1)
  UNION ALL
  SELECT f.* FROM head CROSS JOIN LATERAL (
    SELECT hashtextextended({key}, 0), j.priority, j.ready_at, j.id FROM belay_jobs AS j
     WHERE j.state = 'ready' AND j.queue = %(queue)s::text
       AND (hashtextextended({key}, 0), j.priority) > (head.hash, head.priority)
     ORDER BY 1, j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1) AS f
), first AS (
  SELECT h.priority, h.ready_at, h.id FROM head AS h
   WHERE h.hash <> ALL (ARRAY (SELECT hashtextextended(unnest(%(passed)s::text[]), 0)))
  UNION ALL
  SELECT DISTINCT h.priority, %(now)s::timestamptz, 0 FROM head AS h
  UNION ALL
  SELECT j.priority, j.ready_at, j.id FROM belay_jobs AS j
   WHERE j.state = 'awaiting' AND j.queue = %(queue)s::text AND j.ready_at <= %(now)s::timestamptz
     AND {key} <> ALL (%(passed)s::text[]) AND EXISTS (SELECT FROM head)
)
SELECT DISTINCT ON (f.priority) f.priority, f.ready_at, f.id, (SELECT count(*) FROM head)
  FROM first AS f ORDER BY f.priority, f.ready_at NULLS FIRST, f.id
