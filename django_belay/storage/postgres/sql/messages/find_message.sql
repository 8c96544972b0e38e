-- find_message · belay_signals primary key
-- A sender writes the wake-up signal together with its message or later. Comparing the timestamps keeps a signal
-- that was sent after this statement's snapshot, and so may belong to a message that the statement cannot see.
WITH oldest AS MATERIALIZED (
  SELECT s.scope, s.name, s.payload, s.inserted_at FROM belay_signals AS s
   WHERE s.scope = '$inbox' AND s.name > %(prefix)s::text AND s.name < %(prefix)s::text || 'z'
     AND COALESCE((s.payload ->> 'to')::bigint = %(first_id)s::bigint, true)
   ORDER BY s.name LIMIT 1
), cleared AS (
  DELETE FROM belay_signals AS s
   WHERE s.scope = %(scope)s::text AND s.name = '$message' AND NOT EXISTS (SELECT FROM oldest)
     AND s.inserted_at = (SELECT w.inserted_at FROM belay_signals AS w
                           WHERE w.scope = %(scope)s::text AND w.name = '$message')
)
SELECT oldest.scope, oldest.name, oldest.payload, oldest.inserted_at FROM oldest
