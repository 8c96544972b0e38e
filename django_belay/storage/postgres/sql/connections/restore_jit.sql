-- restore_jit
-- Undo turn_jit_off, if it has run, for the rest of the caller's transaction.
SELECT set_config('jit', saved, true) FROM current_setting('belay.jit', true) AS saved WHERE saved <> ''
