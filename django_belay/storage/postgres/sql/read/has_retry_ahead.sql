-- has_retry_ahead · belay_x_jobs_ready_idx
-- This scans the jobs that are due in the future. Only an idle worker runs it, at most once per second.
SELECT EXISTS (
  SELECT FROM belay_jobs AS j
   WHERE j.state = 'ready' AND j.queue = ANY(%(queues)s::text[])
     AND j.ready_at > %(now)s::timestamptz AND j.started_at IS NOT NULL AND j.attempt > 0)
