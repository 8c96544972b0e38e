-- renew_leases · contract §6 · belay_jobs primary key
-- Lock in ID order and skip locked rows, which the caller renews later. NO KEY prevents foreign key checks
-- and step writes from blocking the renewal. A separate unlocked read checks which leases are still held. A
-- lease missing from it is lost permanently, because leased_by values are never reused.
-- The || avoids the index of running jobs, which fills up with dead entries.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
WITH held AS MATERIALIZED (
  SELECT h.id, h.leased_by
    FROM unnest((SELECT %(ids)s::bigint[]), (SELECT %(leases)s::text[])) AS h (id, leased_by)
),
mine AS MATERIALIZED (
  SELECT j.id, j.leased_by
    FROM belay_jobs AS j
   WHERE j.id = ANY ((SELECT %(ids)s::bigint[])::bigint[]) AND j.state || '' = 'running'
     AND j.leased_by = ANY ((SELECT %(leases)s::text[])::text[])
   ORDER BY j.id FOR NO KEY UPDATE OF j SKIP LOCKED
),
renewed AS (
  UPDATE belay_jobs AS j
     SET lease_until = %(until)s::timestamptz
   WHERE j.id = ANY (ARRAY (
           SELECT m.id FROM mine AS m JOIN held AS h ON h.id = m.id AND h.leased_by = m.leased_by))
  RETURNING j.id, j.leased_by
),
seen AS MATERIALIZED (
  SELECT j.id, j.leased_by
    FROM belay_jobs AS j
   WHERE j.id = ANY ((SELECT %(ids)s::bigint[])::bigint[]) AND j.state || '' = 'running'
)
SELECT h.id, h.leased_by,
       EXISTS (SELECT FROM renewed AS r WHERE r.id = h.id AND r.leased_by = h.leased_by),
       EXISTS (SELECT FROM seen AS s WHERE s.id = h.id AND s.leased_by = h.leased_by)
  FROM held AS h
