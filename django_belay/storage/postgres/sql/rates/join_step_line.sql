-- join_step_line · the primary keys of belay_rate and belay_signals
-- Exchange a ticket for a waiter. See records.step_lines. The caller holds the line's lock.
WITH {tickets},
exchanged AS (
  DELETE FROM belay_rate AS r
   WHERE r.ctid = ANY (ARRAY (SELECT tid FROM tickets WHERE ticket = (SELECT %(ticket)s::bigint)))
)
INSERT INTO belay_signals (scope, name, payload, inserted_at)
VALUES (%(scope)s::text, %(name)s::text, %(waiter)s::jsonb, %(now)s::timestamptz),
       (%(job_scope)s::text, %(in_line)s::text, %(notice)s::jsonb, %(now)s::timestamptz)
ON CONFLICT (scope, name) DO UPDATE SET payload = excluded.payload, inserted_at = excluded.inserted_at
RETURNING name
