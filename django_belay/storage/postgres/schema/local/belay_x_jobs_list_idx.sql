-- Serves the admin's job list, filtered by any combination of state, queue and kind and ordered by ID. The
-- "C" collation compares faster and stops claims from using this index, which would make them sort the
-- backlog. Running jobs use belay_jobs_lease_idx instead, so a claim adds no entry here.
CREATE INDEX belay_x_jobs_list_idx
  ON belay_jobs (state COLLATE "C", queue COLLATE "C", kind COLLATE "C", id) WHERE state <> 'running'
