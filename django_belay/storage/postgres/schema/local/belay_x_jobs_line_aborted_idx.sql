-- Finds the last job of a serial key that failed or was cancelled after it had started. It may need a cleanup.
CREATE INDEX belay_x_jobs_line_aborted_idx
  ON belay_jobs ((meta ->> '$serial') COLLATE "C", finished_at)
  WHERE state IN ('failed', 'cancelled') AND started_at IS NOT NULL AND meta ->> '$serial' IS NOT NULL
