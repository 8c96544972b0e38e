-- wake_awaiting · contract §8.1 · belay_signals primary key, belay_jobs_await_wake_idx, belay_jobs primary
-- key, belay_jobs_workflow_idx
-- Wake the jobs waiting for an already committed signal. The caller holds the scope lock.
-- The || avoids less selective indexes that look equally good on a table without statistics.
WITH waiting AS (
  SELECT j.id FROM belay_jobs AS j
   WHERE j.state || '' = 'awaiting'
     AND EXISTS (SELECT 1 FROM belay_signals AS s
                  WHERE s.scope = %(scope)s::text AND s.name = %(name)s::text)
     AND j.id = ANY({waiters})
   ORDER BY j.id FOR NO KEY UPDATE
), unsubscribed AS (
{unsubscribe}
     AND EXISTS (SELECT 1 FROM belay_signals AS sent
                  WHERE sent.scope = %(scope)s::text AND sent.name = %(name)s::text)
)
{wake}
