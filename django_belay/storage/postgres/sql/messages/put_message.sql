-- put_message · belay_signals primary key
-- Return the name of the new message, or no row if its idempotency key is known. Its number follows that of every
-- visible message. Concurrent senders can choose the same number, so the name also contains the message's ID.
-- The names consist of digits and letters in fixed positions, so that every collation sorts them alike.
-- A serializable transaction draws a higher one from a sequence instead, because senders that read the inbox would conflict.
-- mod() prevents an overflow once an imported journal has moved the sequence to 15 digits.
WITH receipt AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT '$receipt', %(prefix)s::text || %(id)s::text, '{}', %(now)s::timestamptz
   WHERE %(is_keyed)s::bool
  ON CONFLICT (scope, name) DO NOTHING
  RETURNING name
), newest AS (
  SELECT split_part(s.name, ':', 2)::bigint AS number FROM belay_signals AS s
   WHERE s.scope = '$inbox' AND s.name > %(prefix)s::text AND s.name < %(prefix)s::text || 'z'
   ORDER BY s.name DESC LIMIT 1
)
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT '$inbox',
       %(prefix)s::text || lpad((CASE WHEN {is_serializable} THEN mod(nextval(pg_get_serial_sequence('belay_jobs', 'id')), 9000000000000) * 1000000
                                     ELSE COALESCE((SELECT number FROM newest), 0) + 1 END)::text, 19, '0') || ':' || %(id)s::text,
       %(record)s::jsonb, %(now)s::timestamptz
 WHERE NOT %(is_keyed)s::bool OR EXISTS (SELECT FROM receipt)
ON CONFLICT (scope, name) DO NOTHING
RETURNING name
