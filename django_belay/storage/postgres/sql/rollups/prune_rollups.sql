-- prune_rollups · belay_x_rollups primary key, sequential scan of belay_x_rollup_writers (one row per process)
WITH writers AS (
  DELETE FROM belay_x_rollup_writers AS w WHERE w.written_at < %(written_before)s::bigint
), old AS (
  SELECT r.ctid AS tid
    FROM jsonb_array_elements(%(cutoffs)s::jsonb) AS c (item),
         LATERAL (SELECT r.ctid FROM belay_x_rollups AS r
                   WHERE r.resolution = (c.item ->> 0)::integer AND r.start < (c.item ->> 1)::bigint
                   ORDER BY r.start LIMIT 5000 FOR UPDATE SKIP LOCKED) AS r
)
DELETE FROM belay_x_rollups AS r WHERE r.ctid = ANY (ARRAY (SELECT old.tid FROM old))
RETURNING r.start
