-- lock_advisory · contract §7, §8.1
-- Take transaction-level advisory locks, ordered by class and then by hash to avoid deadlocks.
-- If wait_ms is given, it sets the lock timeout for the rest of the transaction.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
SELECT count(pg_advisory_xact_lock(k.hash))
  FROM (
    SELECT DISTINCT n.class, hashtext(n.name)::bigint AS hash
      FROM unnest((SELECT %(classes)s::int[]), (SELECT %(names)s::text[])) AS n(class, name)
     ORDER BY n.class, hash
    OFFSET 0
  ) AS k
 WHERE {set_timeouts}
