-- clear_marks · belay_signals primary key
-- Delete the signal that is named after each job.
DELETE FROM belay_signals AS s
 WHERE s.scope = %(scope)s::text AND s.name = ANY(ARRAY(SELECT unnest(%(ids)s::bigint[])::text))
RETURNING s.name
