-- _first_in_line · belay_x_jobs_line_idx
-- The first job of the first serial line whose key is k.key or later. See records.lines.
-- The one-row series makes a sort look costly, even in a plan that was made for an empty table.
SELECT j.ctid AS tid, j.id, (j.meta ->> '$serial') COLLATE "C" AS key,
       CASE WHEN j.state <> 'held' THEN 0 WHEN starts_with(j.kind, '$cleanup:') THEN 1 ELSE 2 END AS rank
  FROM belay_jobs AS j, generate_series(1, (SELECT 1))
 WHERE j.state IN ('ready', 'running', 'awaiting', 'held', 'paused') AND j.meta ->> '$serial' IS NOT NULL
   AND (j.meta ->> '$serial') COLLATE "C" >= k.key
 ORDER BY key, rank, CASE WHEN j.state = 'held' THEN j.id ELSE 0 END
 LIMIT 1
