-- find_stranded_messages · belay_signals and belay_jobs primary keys, belay_x_jobs_key_idx
-- Return a message for each of the addresses whose job is parked without a wake-up signal, or has succeeded although
-- the message can start another.
WITH inbox AS MATERIALIZED (
  SELECT given.prefix, {last_job} AS job_id
    FROM unnest((SELECT %(prefixes)s::text[])) AS given (prefix), LATERAL (
      SELECT s.payload FROM belay_signals AS s
       WHERE s.scope = '$inbox' AND s.name > given.prefix AND s.name < given.prefix || 'z'
       ORDER BY s.name LIMIT 1) AS s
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
