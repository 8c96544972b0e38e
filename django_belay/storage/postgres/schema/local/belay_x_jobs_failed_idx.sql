-- Used to count and list failed jobs without scanning succeeded jobs.
CREATE INDEX belay_x_jobs_failed_idx
  ON belay_jobs (queue, id) WHERE state = 'failed'
