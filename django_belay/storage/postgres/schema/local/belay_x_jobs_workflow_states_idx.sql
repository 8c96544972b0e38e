-- Counts a workflow's members by state for the admin. The condition is that of belay_x_jobs_workflow_order_idx,
-- spelled differently so that each lookup can use only one of them. The last column allows index-only scans.
CREATE INDEX belay_x_jobs_workflow_states_idx
  ON belay_jobs (COALESCE(workflow_id, ''), state, inserted_at, workflow_id) WHERE length(COALESCE(workflow_id, '')) > 0
