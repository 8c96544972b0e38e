-- prune_rate · contract §6, §8.7 · sequential scan (one day of windows per bucket), belay_rate primary key
-- Keep each bucket's two newest windows. With a long period they still count, however old they are.
-- Slices, mirrors, pauses and tickets have a far higher window_start, and none is needed after it has expired.
WITH old AS (
  SELECT r.bucket, r.window_start FROM belay_rate AS r
   WHERE r.window_start < %(older_than)s::bigint
     AND (SELECT true FROM belay_rate AS n
           WHERE n.bucket = r.bucket AND n.window_start > r.window_start
           ORDER BY n.window_start OFFSET 1 LIMIT 1)
   ORDER BY r.bucket, r.window_start
   LIMIT 10000
     FOR UPDATE SKIP LOCKED
),
expired AS (
  SELECT r.bucket, r.window_start FROM belay_rate AS r
   WHERE r.bucket ^@ ANY(%(prefixes)s::text[])
     AND CASE WHEN r.bucket ^@ %(ticket_prefix)s::text THEN r.window_start / 1000
              ELSE r.window_start END < %(expired_before)s::bigint
   LIMIT 200000
     FOR UPDATE SKIP LOCKED
)
DELETE FROM belay_rate AS r USING (TABLE old UNION ALL TABLE expired) AS d
 WHERE r.bucket = d.bucket AND r.window_start = d.window_start
RETURNING r.bucket
