-- lock_message · belay_signals primary key
-- Return a row if the message is still unread and has not started a job.
SELECT s.name FROM belay_signals AS s
 WHERE s.scope = '$inbox' AND s.name = %(name)s::text AND s.payload ? 'start'
   FOR UPDATE
