-- The position at which the scan ended, if the queue did not.
horizon AS MATERIALIZED (
  SELECT CASE WHEN count(*) = (SELECT %(width)s::bigint) THEN max(c.position) END AS position
    FROM candidate AS c WHERE c.is_scanned
)
