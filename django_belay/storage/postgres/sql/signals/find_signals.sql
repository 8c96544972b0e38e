-- find_signals · contract §8.1 · belay_signals primary key
-- The batch version of find_signal. OFFSET 0 makes it look up each signal.
SELECT DISTINCT ON (r.n) r.n, s.scope, s.name, s.payload, s.inserted_at
  FROM unnest(%(ns)s::int[], %(scopes)s::text[], %(names)s::text[], %(newer_thans)s::timestamptz[],
              %(job_ids)s::bigint[], %(pinned_ats)s::timestamptz[])
         WITH ORDINALITY AS r (n, scope, name, newer_than, job_id, pinned_at, rank)
 CROSS JOIN LATERAL (SELECT s.scope, s.name, s.payload, s.inserted_at FROM belay_signals AS s
                      WHERE s.scope = r.scope AND s.name = r.name OFFSET 0) AS s
 WHERE (r.newer_than IS NULL OR s.inserted_at > r.newer_than) AND {same_jobs}
 ORDER BY r.n, r.rank
