-- The queue's running jobs whose leases have not expired.
running AS MATERIALIZED (
  SELECT j.ctid AS tid FROM belay_jobs AS j
   WHERE j.state = 'running' AND j.lease_until > (SELECT %(now)s::timestamptz)
     AND j.queue = (SELECT %(queue)s::text)
   ORDER BY j.lease_until LIMIT (SELECT NULL::int)  -- Unlike a bitmap scan, this marks the dead entries.
)
