-- Indexes for the admin and querysets, created after the rows are loaded. SQLite appends the job ID to each.

CREATE INDEX IF NOT EXISTS belay_jobs_state_idx ON belay_jobs (state)

CREATE INDEX IF NOT EXISTS belay_jobs_queue_idx ON belay_jobs (queue, state)

CREATE INDEX IF NOT EXISTS belay_jobs_kind_idx ON belay_jobs (kind)

CREATE INDEX IF NOT EXISTS belay_jobs_parent_idx ON belay_jobs (parent_id) WHERE parent_id IS NOT NULL

CREATE INDEX IF NOT EXISTS belay_jobs_workflow_idx ON belay_jobs (workflow_id) WHERE workflow_id IS NOT NULL

CREATE INDEX IF NOT EXISTS belay_x_jobs_workflow_order_idx
  ON belay_jobs (state, inserted_at, COALESCE(workflow_id, '')) WHERE COALESCE(workflow_id, '') <> ''

CREATE INDEX IF NOT EXISTS belay_x_jobs_workflow_states_idx
  ON belay_jobs (COALESCE(workflow_id, ''), state, inserted_at) WHERE length(COALESCE(workflow_id, '')) > 0

CREATE INDEX IF NOT EXISTS belay_jobs_key_idx ON belay_jobs (unique_key) WHERE unique_key IS NOT NULL

CREATE INDEX IF NOT EXISTS belay_jobs_cron_idx ON belay_jobs (cron_name) WHERE cron_name IS NOT NULL

CREATE INDEX IF NOT EXISTS belay_jobs_retrying_idx ON belay_jobs (state) WHERE state = 'ready' AND attempt > 0

CREATE INDEX IF NOT EXISTS belay_jobs_ended_idx ON belay_jobs (state, finished_at) WHERE finished_at IS NOT NULL

-- The expression must match IsUnresolved in queries/last_error.py. It is a column rather than a condition,
-- because SQLite has no statistics here and prefers the index in which it can look up the most columns.
CREATE INDEX IF NOT EXISTS belay_jobs_unresolved_idx ON belay_jobs (
  state,
  (json_type(errors, '$[#-1].dismissed') IS 'true' OR json_type(errors, '$[#-1].expected') IS 'true'),
  finished_at, kind, queue
) WHERE state = 'failed'

-- The expression must match IsCleanup in queries/last_error.py.
CREATE INDEX IF NOT EXISTS belay_jobs_owed_idx
  ON belay_jobs (state, substr(kind, 1, 9), finished_at) WHERE state = 'cancelled'
