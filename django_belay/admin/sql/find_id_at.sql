-- Find the last job ID inserted by a given time, assuming that IDs increase with inserted_at.
-- This is a binary search with 63 primary key lookups. It also runs on SQLite.
WITH RECURSIVE half (id, width) AS (
  SELECT CAST(0 AS bigint), CAST(4611686018427387904 AS bigint)
  UNION ALL
  SELECT CASE WHEN (SELECT j.inserted_at FROM belay_jobs AS j
                     WHERE j.id >= h.id + h.width ORDER BY j.id LIMIT 1) <= %(at)s
              THEN h.id + h.width ELSE h.id END,
         h.width / 2
    FROM half AS h WHERE h.width > 0
)
SELECT id FROM half WHERE width = 0
