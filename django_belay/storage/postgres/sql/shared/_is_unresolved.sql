-- True if the job "j" has failed, and its last error is neither dismissed nor expected. This is the condition of
-- belay_x_jobs_unresolved_idx, and of is_unresolved() in contract/error_entry.py.
(j.state = 'failed' AND (j.errors @? '$[last] ? (@.dismissed == true || @.expected == true)') IS NOT TRUE)
