-- Lets pruning check whether a workflow has a member that can be retried.
CREATE INDEX belay_x_jobs_failed_members_idx
  ON belay_jobs (workflow_id)
  WHERE workflow_id IS NOT NULL AND state IN ('failed', 'cancelled')
