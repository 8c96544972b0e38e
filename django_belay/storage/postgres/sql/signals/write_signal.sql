-- write_signal · contract §8.1 · belay_signals primary key
-- Store a signal in the caller's transaction. Waiting jobs are woken after the commit. Returns no row if the
-- target job does not exist or has continued.
WITH marked AS ({mark_in_transit} ON CONFLICT DO NOTHING)
INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
SELECT %(scope)s::text, %(name)s::text, %(payload)s::jsonb, %(now)s::timestamptz
 WHERE NOT %(to_job)s::bool OR {takes_signals}
ON CONFLICT (scope, name) DO UPDATE
   SET payload = EXCLUDED.payload,
       inserted_at = {signal_timestamp}
RETURNING s.name
