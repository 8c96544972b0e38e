-- The rows of a claim from a partitioned queue. See claim_partitioned.sql.
reached AS MATERIALIZED (
  SELECT CASE WHEN count(*) = (SELECT take FROM wanted) THEN COALESCE(max(p.position), 0)
              ELSE (SELECT position FROM horizon) END AS position
    FROM picked AS p
),
{scan_summary}
SELECT j.*, s.* FROM summary AS s FULL JOIN claimed AS j ON false
