-- The rank of the unfinished serial job j, as in belay_x_jobs_line_idx. See records.lines.
CASE WHEN j.state <> 'held' THEN 0 WHEN starts_with(j.kind, '$cleanup:') THEN 1 ELSE 2 END
