-- find_crons · contract §3, §8.5 · primary keys
SELECT c.name, c.expression, c.worker, c.input, c.opts, c.paused, x.timezone, x.catch_up, c.updated_at,
       x.name IS NULL
  FROM unnest((SELECT %(names)s::text[])) AS g (name)
 CROSS JOIN LATERAL (SELECT * FROM belay_crons AS c WHERE c.name = g.name LIMIT 1) AS c
  LEFT JOIN LATERAL (SELECT * FROM belay_x_crons AS x WHERE x.name = g.name LIMIT 1) AS x ON true
