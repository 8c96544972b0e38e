-- Finds a workflow member by name (§8.3). Hashing allows names of any length. The COALESCE stops the planner
-- from choosing belay_jobs_workflow_idx for the same query.
CREATE INDEX belay_x_jobs_member_idx
  ON belay_jobs ((hashtext(wf_name) # hashtext(COALESCE(workflow_id, '')))) WHERE wf_name IS NOT NULL
