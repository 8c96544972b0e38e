-- drop_step_ticket · belay_rate primary key
WITH {tickets}
DELETE FROM belay_rate AS r
 WHERE r.ctid = ANY (ARRAY (SELECT tid FROM tickets WHERE ticket = (SELECT %(ticket)s::bigint)))
RETURNING r.window_start
