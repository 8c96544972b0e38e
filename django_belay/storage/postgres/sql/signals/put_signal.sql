-- put_signal · contract §8.1 · belay_signals primary key, belay_jobs_await_wake_idx, belay_jobs primary key,
-- belay_x_jobs_open_members_idx
-- Store a signal and wake the jobs waiting for it. The caller holds the scope lock.
-- A row with a NULL ID means that the target job does not exist or has continued, and nothing was written.
WITH there AS MATERIALIZED (
  SELECT NOT %(to_job)s::bool
         OR {takes_signals} AS is_there
), written AS (
  INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
  SELECT %(scope)s::text, %(name)s::text, %(payload)s::jsonb, %(now)s::timestamptz
    FROM there WHERE there.is_there
  ON CONFLICT (scope, name) DO UPDATE
     SET payload = EXCLUDED.payload,
         inserted_at = {signal_timestamp}
), marked AS (  -- The snapshot may be older than the lock.
{mark_in_transit} AND current_setting('transaction_isolation') <> 'read committed' ON CONFLICT DO NOTHING
), waiting AS (
  SELECT j.id FROM belay_jobs AS j
   WHERE EXISTS (SELECT FROM there WHERE there.is_there)
     AND j.state || '' = 'awaiting'
     AND j.id = ANY({waiters})
   ORDER BY j.id FOR NO KEY UPDATE
), unsubscribed AS (
{unsubscribe}
     AND EXISTS (SELECT FROM there WHERE there.is_there)
), woken AS (
{wake}
)
SELECT woken.id, woken.queue FROM woken
UNION ALL
SELECT NULL, NULL FROM there WHERE NOT there.is_there
