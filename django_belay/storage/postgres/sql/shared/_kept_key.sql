-- _kept_key · contract §5.2 · belay_signals primary key
-- The pruned job whose unique key is kept under the name kept.name. See records/kept_keys.py.
-- This steers the planner as _held_calls.sql does.
SELECT (s.payload ->> 'id')::bigint AS id, s.payload ->> 'state' AS state, s.payload ->> 'kind' AS kind
  FROM belay_signals AS s, generate_series(1, (SELECT 1))
 WHERE kept.name IS NOT NULL AND s.scope = '$kept_key' AND s.name = ANY (ARRAY[kept.name])
 ORDER BY s.name LIMIT 1
