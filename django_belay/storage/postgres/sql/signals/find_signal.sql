-- find_signal · contract §8.1 · belay_signals primary key
-- Return the signal from the first of the given scopes that contains it.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
SELECT s.scope, s.name, s.payload, s.inserted_at
  FROM unnest((SELECT %(scopes)s::text[])) WITH ORDINALITY AS r(scope, n)
  JOIN belay_signals AS s ON s.scope = r.scope AND s.name = %(name)s::text
 WHERE (%(newer_than)s::timestamptz IS NULL OR s.inserted_at > %(newer_than)s::timestamptz) AND {same_job}
 ORDER BY r.n
 LIMIT 1
