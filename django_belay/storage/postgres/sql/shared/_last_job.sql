-- _last_job · belay_jobs_unique_incomplete_idx, belay_x_jobs_key_idx
-- The ID of the unfinished job at the address of the message "s", or else of the newest job there.
COALESCE((SELECT k.id FROM belay_jobs AS k
           WHERE k.unique_key = s.payload ->> 'address' AND k.unique_mode = 'incomplete'
             AND k.state IN ('ready', 'running', 'awaiting', 'held', 'paused')),
         (SELECT k.id FROM belay_jobs AS k
           WHERE k.unique_key = s.payload ->> 'address' AND k.unique_mode = 'incomplete'
           ORDER BY k.id DESC LIMIT 1),
         CASE WHEN starts_with(s.payload ->> 'address', '$job:') THEN (s.payload ->> 'to')::bigint END)
