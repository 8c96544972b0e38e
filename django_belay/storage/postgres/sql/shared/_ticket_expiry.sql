-- The Unix time in milliseconds at which the ticket in row r of belay_rate expires (records.step_limits).
(r.window_start / 1000 + r.count::bigint * 1000)
