-- new_held_jobs · belay_jobs primary key
-- Read the jobs that follow an ID, or else the newest jobs. Return the ID to resume from, and the unique keys and
-- serial keys of those that are held. See sweeps.py.
-- A stored ID can exceed the newest one if it was imported from another database.
WITH start AS MATERIALIZED (
  SELECT LEAST(COALESCE((SELECT %(after_id)s::bigint), max(j.id) - %(limit)s::int), max(j.id)) AS id FROM belay_jobs AS j
)
SELECT COALESCE(max(page.id) FILTER (WHERE page.inserted_at <= %(settled_at)s::timestamptz), (SELECT id FROM start)),
       COALESCE(array_agg(page.unique_key) FILTER (WHERE page.state = 'held'), '{}'),
       COALESCE(array_agg(page.meta ->> '$serial') FILTER (WHERE page.state = 'held'), '{}')
  FROM (SELECT j.id, j.state, j.inserted_at, j.unique_key, j.meta FROM belay_jobs AS j, generate_series(1, (SELECT 1))
         WHERE j.id > (SELECT id FROM start)
         ORDER BY j.id LIMIT (SELECT %(limit)s::int)) AS page
