-- Orders the unfinished jobs of each serial key, and allows only one that is not held. See records.lines.
CREATE UNIQUE INDEX belay_x_jobs_line_idx
  ON belay_jobs ((meta ->> '$serial') COLLATE "C",
                 (CASE WHEN state <> 'held' THEN 0 WHEN starts_with(kind, '$cleanup:') THEN 1 ELSE 2 END),
                 (CASE WHEN state = 'held' THEN id ELSE 0 END))
  WHERE state IN ('ready', 'running', 'awaiting', 'held', 'paused') AND meta ->> '$serial' IS NOT NULL
