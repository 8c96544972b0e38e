-- The rows of skip_passed, given "head" and the keys in "passed".
first AS (
  SELECT h.priority, h.ready_at, h.id FROM head AS h
   WHERE h.hash NOT IN (SELECT hashtextextended(p.key, 0) FROM passed AS p)
  UNION ALL
  SELECT DISTINCT h.priority, %(now)s::timestamptz, 0 FROM head AS h
  UNION ALL
  SELECT r.priority, r.ready_at, r.id FROM ({timed_out}) AS r
   WHERE r.key NOT IN (TABLE passed) AND EXISTS (SELECT FROM head)
)
SELECT DISTINCT ON (f.priority) f.priority, f.ready_at, f.id, (SELECT count(*) FROM head), ARRAY (TABLE passed)
  FROM first AS f ORDER BY f.priority, f.ready_at NULLS FIRST, f.id
