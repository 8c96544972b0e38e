-- reset_retried · contract §8.6 · belay_jobs primary key
-- Clear the cancellation request and allow at least one more attempt. The caller must have locked the rows.
UPDATE belay_jobs AS j
   SET cancel_requested = false, max_attempts = GREATEST(j.max_attempts, LEAST(j.attempt, 2147483646) + 1)
 WHERE j.id = ANY(%(ids)s::bigint[])
