-- clear_signal · contract §8.1 · belay_signals and belay_jobs primary keys
DELETE FROM belay_signals AS s
 WHERE s.scope = ANY({cleared_scopes}) AND s.name = %(name)s::text
RETURNING s.scope
