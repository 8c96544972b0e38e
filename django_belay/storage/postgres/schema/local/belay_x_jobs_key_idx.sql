-- Finds the newest job with a unique key, including finished jobs (§5.2).
CREATE INDEX belay_x_jobs_key_idx
  ON belay_jobs (unique_key, id) WHERE unique_key IS NOT NULL
