-- Orders the admin's list of workflows. Because of the COALESCE, no statement of a worker can use this index, and
-- the list cannot use belay_jobs_workflow_idx, which looks cheap if the statistics predate the workflows.
CREATE INDEX belay_x_jobs_workflow_order_idx
  ON belay_jobs (state, inserted_at, COALESCE(workflow_id, '')) WHERE COALESCE(workflow_id, '') <> ''
