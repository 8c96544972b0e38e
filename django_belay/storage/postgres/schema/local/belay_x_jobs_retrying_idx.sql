-- Used to count and list jobs that wait for a retry. Jobs that never fail have no entries.
CREATE INDEX belay_x_jobs_retrying_idx
  ON belay_jobs (id) WHERE state = 'ready' AND attempt > 0
