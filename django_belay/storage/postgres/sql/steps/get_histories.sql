-- get_histories · contract §8.2 · belay_steps primary key
-- The batch version of get_steps.
SELECT s.job_id, s.seq, s.name, s.value, s.usd_micros, s.tokens, s.inserted_at
  FROM unnest(%(job_ids)s::bigint[], %(pinned_ats)s::timestamptz[]) AS r (job_id, pinned_at)
  JOIN belay_steps AS s ON s.job_id = r.job_id
 WHERE {same_jobs}
 ORDER BY s.job_id, s.seq, s.inserted_at, s.name
