-- Lets the sweeper find waiting jobs by signal name (§8.4).
CREATE INDEX belay_x_jobs_await_name_idx
  ON belay_jobs (await_name, id) WHERE state = 'awaiting'
