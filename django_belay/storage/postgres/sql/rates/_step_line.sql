-- The state of a line. Scanning backward finds its current version before those that an old snapshot keeps.
line AS MATERIALIZED (
  SELECT s.ctid AS tid, s.payload FROM belay_signals AS s, generate_series(1, (SELECT 1))
   WHERE s.scope = (SELECT %(line_scope)s::text)
     AND s.name BETWEEN (SELECT %(line)s::text) AND (SELECT %(line)s::text)
   ORDER BY s.name DESC LIMIT 1
)
