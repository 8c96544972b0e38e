-- wake_awaiting · contract §8.1 · belay_signals primary key, belay_jobs_await_wake_idx, belay_jobs primary
-- key, belay_jobs_workflow_idx
-- Wake the jobs waiting for an already committed signal. The caller holds the scope lock.
-- The || avoids less selective indexes that look equally good on a table without statistics.
-- A row with a NULL ID means that the scope's job has continued or is gone.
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
), arrived AS (
  DELETE FROM belay_signals AS s USING lpad(%(job_id)s::bigint::text, 19, '0') AS prefix
   WHERE s.scope = '$in_transit' AND s.name > prefix AND s.name < prefix || 'z'
), woken AS (
{wake}
)
SELECT woken.id, woken.queue FROM woken
UNION ALL
SELECT NULL, NULL WHERE %(job_id)s::bigint IS NOT NULL AND NOT {takes_signals}
