-- lift_step_pauses · sequential scan of belay_rate, when an operator asks
DELETE FROM belay_rate AS r WHERE r.bucket ^@ %(prefix)s::text AND r.window_start > %(now_ms)s::bigint
RETURNING r.bucket
