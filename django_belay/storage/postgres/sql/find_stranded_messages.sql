-- find_stranded_messages · belay_signals and belay_jobs primary keys, belay_x_jobs_key_idx
-- Return a message for each address whose job is parked without a wake-up signal, or has succeeded although
-- the message can start another. The recursion reads one message per address, however many are queued.
WITH RECURSIVE oldest AS (
  (SELECT s.name, s.payload FROM belay_signals AS s
    WHERE s.scope = '$inbox' AND s.name > COALESCE(%(prefix)s::text, '') ORDER BY s.name LIMIT 1)
  UNION ALL
  SELECT later.name, later.payload FROM oldest, LATERAL (
    SELECT s.name, s.payload FROM belay_signals AS s
     WHERE s.scope = '$inbox' AND s.name > left(oldest.name, 33) || 'z' ORDER BY s.name LIMIT 1) AS later
   WHERE %(prefix)s::text IS NULL
), inbox AS MATERIALIZED (
  SELECT left(s.name, 33) AS prefix, {last_job} AS job_id FROM oldest AS s
   WHERE starts_with(s.name, COALESCE(%(prefix)s::text, ''))
)
SELECT message.address, message.name, message.start
  FROM inbox
 CROSS JOIN LATERAL (SELECT j.id, j.state, j.meta FROM belay_jobs AS j WHERE j.id = inbox.job_id LIMIT 1) AS j
 CROSS JOIN LATERAL (
   SELECT s.payload ->> 'address' AS address, s.name,
          CASE WHEN j.state = 'succeeded' THEN s.payload -> 'start' END AS start
     FROM belay_signals AS s
    WHERE s.scope = '$inbox' AND s.name > inbox.prefix AND s.name < inbox.prefix || 'z'
      AND j.state IN ('succeeded', 'awaiting')
      AND CASE WHEN j.state = 'succeeded' THEN s.payload ? 'start' ELSE {may_receive} END
    ORDER BY s.name LIMIT 1) AS message
 WHERE j.state = 'succeeded'
    OR (SELECT 1 FROM belay_signals AS w
         WHERE w.scope = '$inbox:' || left(inbox.prefix, 32) AND w.name = '$message') IS NULL
