-- mark_message_started · belay_signals primary key
-- A message starts at most one job, so that a job that never reads it is not started again and again.
UPDATE belay_signals AS s SET payload = s.payload - 'start' WHERE s.scope = '$inbox' AND s.name = %(name)s::text
