-- find_signals · contract §8.1 · belay_signals primary key
-- The batch version of find_signal.
SELECT DISTINCT ON (r.n) r.n, s.scope, s.name, s.payload, s.inserted_at
  FROM unnest(%(ns)s::int[], %(scopes)s::text[], %(names)s::text[], %(newer_thans)s::timestamptz[],
              %(job_ids)s::bigint[], %(pinned_ats)s::timestamptz[])
         WITH ORDINALITY AS r (n, scope, name, newer_than, job_id, pinned_at, rank)
  JOIN belay_signals AS s ON s.scope = r.scope AND s.name = r.name
 WHERE (r.newer_than IS NULL OR s.inserted_at > r.newer_than) AND {same_jobs}
 ORDER BY r.n, r.rank
