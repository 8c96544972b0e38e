-- new_signals · belay_x_signals_age_idx
-- Return the timestamp of the last signal if there may be more, and the scopes and names. See sweeps.py.
SELECT CASE WHEN count(*) >= %(limit)s::int THEN max(page.inserted_at) END,
       COALESCE(array_agg(page.scope), '{}'), COALESCE(array_agg(page.name), '{}')
  FROM (SELECT s.scope, s.name, s.inserted_at FROM belay_signals AS s, generate_series(1, (SELECT 1))
         WHERE s.inserted_at > (SELECT %(after)s::timestamptz)
         ORDER BY s.inserted_at LIMIT (SELECT %(limit)s::int)) AS page
