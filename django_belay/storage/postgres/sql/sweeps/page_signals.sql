-- page_signals · belay_signals primary key
-- Return the next signals. See sweeps.py.
SELECT s.scope, s.name
  FROM belay_signals AS s, generate_series(1, (SELECT 1))
 WHERE (s.scope, s.name) > ((SELECT %(scope)s::text), (SELECT %(name)s::text))
 ORDER BY s.scope, s.name
 LIMIT (SELECT %(limit)s::int)
