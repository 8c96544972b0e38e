-- Used to claim awaiting jobs whose deadline has passed, and to count awaiting jobs per queue.
CREATE INDEX belay_x_jobs_awaiting_idx
  ON belay_jobs (queue, priority, ready_at, id) WHERE state = 'awaiting'
