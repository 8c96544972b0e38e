-- read_step_limit · the primary keys of belay_rate, belay_signals, belay_jobs and belay_x_usage
WITH {limit_states}
SELECT name, slices, ahead, ahead_amount, paused_until, running, running_amount, spent, own_cap FROM states
