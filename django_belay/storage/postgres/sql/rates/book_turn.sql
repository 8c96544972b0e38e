-- book_turn · the primary keys of belay_rate, belay_signals and belay_jobs
-- Return the end of the new turn. See records.step_limits.
WITH exchanged AS (
  DELETE FROM belay_rate AS r WHERE r.bucket = %(ticket_bucket)s::text AND r.window_start = %(ticket)s::bigint
)
INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
VALUES (%(scope)s::text, %(name)s::text,
        jsonb_build_object('job', %(booked_by)s::bigint, 'until', %(earliest_ms)s::bigint + %(length_ms)s::bigint),
        %(now)s::timestamptz)
ON CONFLICT (scope, name) DO UPDATE
   SET inserted_at = excluded.inserted_at,
       payload = excluded.payload || jsonb_build_object('until', %(length_ms)s::bigint + GREATEST(
         %(earliest_ms)s::bigint,
         (SELECT (s.payload ->> 'until')::bigint FROM belay_jobs AS j
           WHERE j.id = (s.payload ->> 'job')::bigint AND j.state || '' NOT IN ('succeeded', 'failed', 'cancelled'))))
RETURNING (s.payload ->> 'until')::bigint
