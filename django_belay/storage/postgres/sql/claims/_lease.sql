-- Lease the jobs in "picked" (§6). The attempt counter is capped, because an overflow would fail the whole claim.
claimed AS (
  UPDATE belay_jobs AS j
     SET state = 'running', attempt = LEAST(j.attempt, 2147483646) + 1,
         lease_until = (SELECT %(lease_until)s::timestamptz), leased_by = %(leased_by)s::text,
         started_at = COALESCE(j.started_at, (SELECT %(now)s::timestamptz))
   WHERE j.id = ANY (ARRAY (SELECT p.id FROM picked AS p))
  RETURNING {job}
)
