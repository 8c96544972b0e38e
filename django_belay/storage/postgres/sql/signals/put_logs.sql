-- put_logs · belay_jobs and belay_signals primary keys
-- Replace the logs of the jobs whose attempts still hold their leases, and return those that are locked.
-- KEY SHARE blocks pruning and erasing, but not lease renewals.
WITH held AS MATERIALIZED (
  SELECT r.id, r.payload, (
           SELECT true FROM belay_jobs AS j
            WHERE j.id = r.id AND j.state || '' = 'running' AND j.leased_by = r.leased_by
              FOR KEY SHARE SKIP LOCKED) AS is_free
    FROM unnest(%(job_ids)s::bigint[], %(holders)s::text[], %(payloads)s::text[]) AS r (id, leased_by, payload)
   WHERE (SELECT j.state = 'running' AND j.leased_by = r.leased_by FROM belay_jobs AS j WHERE j.id = r.id)
), written AS (
  INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
  SELECT 'job:' || held.id, '$log', held.payload::jsonb, %(now)s::timestamptz FROM held WHERE held.is_free
  ON CONFLICT (scope, name) DO UPDATE
     SET payload = EXCLUDED.payload,
         inserted_at = {signal_timestamp}
   -- Keep a log that a later attempt has written since this statement began.
   WHERE s.inserted_at = (SELECT seen.inserted_at FROM belay_signals AS seen
                           WHERE seen.scope = s.scope AND seen.name = s.name)
)
SELECT held.id FROM held WHERE held.is_free IS NULL
