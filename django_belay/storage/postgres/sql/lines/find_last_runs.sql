-- find_last_runs · belay_x_jobs_key_idx
-- For each debounce key, return the job that finished last. IDs do not show this, because calls commit in any
-- order. The statement reads all of a key's jobs, but is needed only if a call ran before its caller merged it.
SELECT DISTINCT ON (j.unique_key) j.unique_key, j.id, j.state
  FROM belay_jobs AS j
 WHERE j.unique_key = ANY (%(current_keys)s::text[])
 ORDER BY j.unique_key, j.finished_at DESC NULLS LAST, j.id DESC
