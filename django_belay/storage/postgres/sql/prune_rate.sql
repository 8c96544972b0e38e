-- prune_rate · contract §6, §8.7 · sequential scan (one day of windows per bucket), belay_rate primary key
-- Keep each bucket's two newest windows. With a long period they still count, however old they are.
WITH old AS (
  SELECT r.bucket, r.window_start FROM belay_rate AS r
   WHERE r.window_start < %(older_than)s::bigint
     AND (SELECT true FROM belay_rate AS n
           WHERE n.bucket = r.bucket AND n.window_start > r.window_start
           ORDER BY n.window_start OFFSET 1 LIMIT 1)
   ORDER BY r.bucket, r.window_start
   LIMIT 10000
     FOR UPDATE SKIP LOCKED
)
DELETE FROM belay_rate AS r USING old WHERE r.bucket = old.bucket AND r.window_start = old.window_start
RETURNING r.bucket
