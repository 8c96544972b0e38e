-- make_unfrozen_due · belay_jobs primary key
-- Make overdue jobs due now, so that the time for which they were frozen isn't reported as a wait. A job that
-- hasn't started keeps the time when it was first due. See get_due_at() in records/lines.py.
-- The caller must have locked the rows.
UPDATE belay_jobs AS j
   SET ready_at = %(now)s::timestamptz,
       meta = CASE WHEN j.started_at IS NULL AND jsonb_typeof(j.meta) = 'object' AND isfinite(j.inserted_at)
                   THEN j.meta || jsonb_build_object('$serial_turn', jsonb_build_array(
                     (SELECT CASE WHEN j.meta -> '$serial_turn' -> 1 = due.ms THEN j.meta -> '$serial_turn' -> 0 ELSE due.ms END
                        FROM to_jsonb(floor(extract(epoch FROM GREATEST(j.ready_at, j.inserted_at)) * 1000)::bigint) AS due (ms)),
                     floor(extract(epoch FROM %(now)s::timestamptz) * 1000)::bigint))
                   ELSE j.meta END
 WHERE j.id = ANY(%(ids)s::bigint[])
   AND COALESCE(j.ready_at, CASE WHEN j.state = 'ready' THEN j.inserted_at END) < %(now)s::timestamptz
