-- Matches the claim order (§6). belay_jobs_claim_idx does not, because it sorts nulls last.
CREATE INDEX belay_x_jobs_ready_idx
  ON belay_jobs (queue, priority, ready_at NULLS FIRST, id) WHERE state = 'ready'
