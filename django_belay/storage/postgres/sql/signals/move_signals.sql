-- move_signals · belay_signals primary key
-- Move signals to another scope with their timestamps. If the name is in use there, the later signal is kept.
WITH moved AS (
  DELETE FROM belay_signals AS s WHERE s.scope = %(source)s::text AND s.name = ANY(%(names)s::text[])
  RETURNING s.name, s.payload, s.inserted_at
)
INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
SELECT %(scope)s::text, moved.name, moved.payload, moved.inserted_at FROM moved
ON CONFLICT (scope, name) DO UPDATE
   SET payload = EXCLUDED.payload, inserted_at = {signal_timestamp}
 WHERE EXCLUDED.inserted_at >= s.inserted_at
