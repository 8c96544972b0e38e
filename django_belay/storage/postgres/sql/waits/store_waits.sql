-- store_waits · belay_signals primary key
-- Write the reserved signals that describe waits for several signals. See records/wait_record.py.
INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
SELECT w.scope, w.name, w.payload::jsonb, %(now)s::timestamptz
  FROM unnest(%(scopes)s::text[], %(names)s::text[], %(payloads)s::text[]) AS w(scope, name, payload)
ON CONFLICT (scope, name) DO UPDATE SET payload = EXCLUDED.payload, inserted_at = EXCLUDED.inserted_at
 WHERE s.payload IS DISTINCT FROM EXCLUDED.payload
