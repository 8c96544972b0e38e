-- load_signals · belay_signals primary key
-- Return the signals that were skipped because they exist.
WITH given AS (SELECT * FROM json_populate_recordset(NULL::belay_signals, %(rows)s::json)),
added AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT g.scope, g.name, g.payload, g.inserted_at FROM given AS g
  ON CONFLICT DO NOTHING
  RETURNING scope, name
)
SELECT g.scope, g.name FROM given AS g EXCEPT SELECT a.scope, a.name FROM added AS a
