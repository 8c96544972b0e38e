-- join_step_line · the primary keys of belay_rate and belay_signals
-- See records.step_lines. The caller holds the line's lock. Its state is rewritten only to make it due sooner.
WITH exchanged AS (
  DELETE FROM belay_rate AS r
   WHERE r.bucket = (SELECT %(ticket_bucket)s::text) AND r.window_start = (SELECT %(ticket)s::bigint)
), joined AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  VALUES (%(scope)s::text, %(name)s::text, %(waiter)s::jsonb, %(now)s::timestamptz)
  ON CONFLICT (scope, name) DO UPDATE SET payload = excluded.payload, inserted_at = excluded.inserted_at
)
INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
VALUES (%(line_scope)s::text, %(line)s::text, %(state)s::jsonb, %(now)s::timestamptz)
ON CONFLICT (scope, name) DO UPDATE
   SET payload = s.payload || jsonb_build_object('due', excluded.payload -> 'due')
 WHERE s.payload -> 'due' > excluded.payload -> 'due'
RETURNING s.name
