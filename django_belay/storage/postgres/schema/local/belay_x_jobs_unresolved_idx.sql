-- Finds the failures that need attention without reading those that are dismissed or expected. Jobs that never
-- fail have no entries. The condition must match IsUnresolved in queries/last_error.py.
CREATE INDEX belay_x_jobs_unresolved_idx
  ON belay_jobs (finished_at) INCLUDE (id, kind, queue)
  WHERE state = 'failed' AND (errors @? '$[last] ? (@.dismissed == true || @.expected == true)') IS NOT TRUE
