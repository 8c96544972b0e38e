-- find_signal · contract §8.1 · belay_signals primary key
-- Return the signal from the first of the given scopes that contains it.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan. OFFSET 0 makes it look up each signal.
SELECT s.scope, s.name, s.payload, s.inserted_at
  FROM unnest((SELECT %(scopes)s::text[])) WITH ORDINALITY AS r(scope, n)
 CROSS JOIN LATERAL (SELECT s.scope, s.name, s.payload, s.inserted_at FROM belay_signals AS s
                      WHERE s.scope = r.scope AND s.name = %(name)s::text OFFSET 0) AS s
 WHERE (%(newer_than)s::timestamptz IS NULL OR s.inserted_at > %(newer_than)s::timestamptz) AND {same_job}
 ORDER BY r.n
 LIMIT 1
