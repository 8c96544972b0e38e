-- turn_jit_off
-- Turn the JIT compiler off for the rest of the transaction, and keep the caller's setting for restore_jit.
-- The server decides to compile before it runs a statement, so a statement cannot do this for itself.
SELECT set_config('belay.jit', current_setting('jit'), true), set_config('jit', 'off', true)
