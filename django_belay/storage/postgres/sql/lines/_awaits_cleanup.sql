-- _awaits_cleanup · belay_x_jobs_line_aborted_idx, belay_steps primary key
-- The job whose cleanup must be enqueued before the line k.key can release its first job, "head", if there is one.
-- The job that last had the turn is not always the newest, because retried jobs can be cancelled while they wait.
(SELECT j.id
   FROM (SELECT j.id, j.state, j.errors FROM belay_jobs AS j, generate_series(1, (SELECT 1))
          WHERE j.state IN ('failed', 'cancelled') AND j.started_at IS NOT NULL
            AND j.meta ->> '$serial' IS NOT NULL AND (j.meta ->> '$serial') COLLATE "C" = k.key
          ORDER BY j.finished_at DESC LIMIT 20) AS j
  WHERE head.rank = 2 AND ({needs_cleanup})
  LIMIT 1)
