-- drop_step_ticket · belay_rate primary key
DELETE FROM belay_rate AS r
 WHERE r.bucket = (SELECT %(ticket_bucket)s::text) AND r.window_start = (SELECT %(ticket)s::bigint)
RETURNING r.window_start
