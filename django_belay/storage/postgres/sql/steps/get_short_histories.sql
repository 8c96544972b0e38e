-- get_short_histories · contract §8.2 · belay_steps primary key
-- Return the steps of several jobs and flag the histories that are too large to preload. The limits must
-- match SHORT_HISTORY_STEPS and SHORT_STEP_BYTES in storage/base/steps.py. One extra step is read to detect a
-- long history, and oversized values are not fetched.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
SELECT s.job_id, s.seq, s.name, CASE WHEN s.size <= 4096 THEN s.value END, s.usd_micros, s.tokens, s.inserted_at,
       s.size > 4096 OR s.n > 16
  FROM unnest((SELECT %(job_ids)s::bigint[]), (SELECT %(pinned_ats)s::timestamptz[])) AS r (job_id, pinned_at)
 CROSS JOIN LATERAL (
   SELECT t.job_id, t.seq, t.name, t.value, t.usd_micros, t.tokens, t.inserted_at,
          COALESCE(octet_length(t.value), 0) AS size, row_number() OVER () AS n
     FROM belay_steps AS t
    WHERE t.job_id = r.job_id
    LIMIT 17) AS s
 WHERE {same_jobs}
 ORDER BY s.job_id, s.seq, s.inserted_at, s.name
