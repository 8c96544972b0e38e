-- delete_step_line · belay_signals primary key
DELETE FROM belay_signals AS s WHERE s.scope = %(line_scope)s::text AND s.name = %(line)s::text
RETURNING s.name
