-- page_signals · belay_signals primary key
-- Return the next signals. See sweeps.py. The kept keys can far outnumber them, so the second part starts after those.
SELECT page.scope, page.name FROM (
  (SELECT s.scope, s.name
     FROM belay_signals AS s, generate_series(1, (SELECT 1))
    WHERE (s.scope, s.name) > ((SELECT %(scope)s::text), (SELECT %(name)s::text))
      AND s.scope < (SELECT '$kept_key'::text)
    ORDER BY s.scope, s.name
    LIMIT (SELECT %(limit)s::int))
  UNION ALL
  (SELECT s.scope, s.name
     FROM belay_signals AS s, generate_series(1, (SELECT 1))
    WHERE (s.scope, s.name) > ((SELECT GREATEST(%(scope)s::text, '$kept_key')),
                               (SELECT CASE WHEN %(scope)s::text > '$kept_key' THEN %(name)s::text ELSE 'g' END))
    ORDER BY s.scope, s.name
    LIMIT (SELECT %(limit)s::int))
) AS page
 ORDER BY page.scope, page.name
 LIMIT (SELECT %(limit)s::int)
