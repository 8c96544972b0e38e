-- _first_in_line · belay_x_jobs_line_idx
-- The first job of the serial line k.key. See records.lines.
-- An old snapshot keeps the entries of the line's finished jobs. The job that has the turn is usually the last of
-- these, so that search goes backwards.
-- The one-row series makes a sort look costly, even in a plan that was made for an empty table.
(SELECT j.ctid AS tid, j.id, 0 AS rank FROM belay_jobs AS j, generate_series(1, (SELECT 1))
  WHERE j.state IN ('ready', 'running', 'awaiting', 'held', 'paused') AND j.meta ->> '$serial' IS NOT NULL
    AND (j.meta ->> '$serial') COLLATE "C" = k.key AND {rank_in_line} = 0
  ORDER BY CASE WHEN j.state = 'held' THEN j.id ELSE 0 END DESC LIMIT 1)
UNION ALL
(SELECT j.ctid, j.id, {rank_in_line} AS rank FROM belay_jobs AS j, generate_series(1, (SELECT 1))
  WHERE j.state IN ('ready', 'running', 'awaiting', 'held', 'paused') AND j.meta ->> '$serial' IS NOT NULL
    AND (j.meta ->> '$serial') COLLATE "C" = k.key AND {rank_in_line} > 0
  ORDER BY rank, CASE WHEN j.state = 'held' THEN j.id ELSE 0 END LIMIT 1)
LIMIT 1
