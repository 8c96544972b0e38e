-- List the distinct (state, queue, kind) groups with a loose index scan of belay_x_jobs_list_idx.
-- Running jobs are excluded because they have their own index. Returns no rows if the index is missing.
WITH RECURSIVE found AS (
  (SELECT j.state COLLATE "C" AS state, j.queue COLLATE "C" AS queue, j.kind COLLATE "C" AS kind
     FROM belay_jobs AS j
    WHERE j.state <> 'running' AND to_regclass('belay_x_jobs_list_idx') IS NOT NULL
    ORDER BY 1, 2, 3 LIMIT 1)
  UNION ALL
  SELECT following.state, following.queue, following.kind
    FROM found AS f
   CROSS JOIN LATERAL (
     SELECT j.state COLLATE "C" AS state, j.queue COLLATE "C" AS queue, j.kind COLLATE "C" AS kind
       FROM belay_jobs AS j
      WHERE j.state <> 'running'
        AND (j.state COLLATE "C", j.queue COLLATE "C", j.kind COLLATE "C") > (f.state, f.queue, f.kind)
      ORDER BY 1, 2, 3 LIMIT 1
   ) AS following
)
SELECT state, queue, kind FROM found LIMIT %(limit)s::bigint
