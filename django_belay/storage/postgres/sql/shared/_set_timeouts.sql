-- A condition that is always true. If wait_ms is given, it sets the transaction's lock timeout before any
-- lock is taken. It also sets an idle timeout, so that the server releases the locks if the process hangs.
(%(wait_ms)s::text IS NULL
 OR (SELECT set_config('lock_timeout', %(wait_ms)s::text, true)
         || set_config('idle_in_transaction_session_timeout', %(idle_ms)s::text, true)) IS NOT NULL)
