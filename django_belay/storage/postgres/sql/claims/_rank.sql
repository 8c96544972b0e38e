-- Rank the first "width" due jobs after the marks and the jobs from find_passed. "horizon" is the position at
-- which the scan ended, if the queue did not.
scanned AS MATERIALIZED (
  SELECT c.tid
    FROM wanted AS w
   CROSS JOIN LATERAL (
     (SELECT r.* FROM ({due_ready}) AS r LIMIT (SELECT %(width)s::bigint))
     UNION ALL
     (SELECT r.* FROM ({due_awaiting}) AS r LIMIT (SELECT %(width)s::bigint))
     ORDER BY priority, ready_at NULLS FIRST, id
     LIMIT (SELECT %(width)s::bigint)) AS c
   WHERE w.take > 0
),
candidate AS MATERIALIZED (
  SELECT j.tid, j.id, j.priority, j.ready_at, j.key, c.is_scanned,
         row_number() OVER (ORDER BY j.priority, j.ready_at NULLS FIRST, j.id) AS position,
         row_number() OVER (PARTITION BY j.key ORDER BY j.priority, j.ready_at NULLS FIRST, j.id) AS rank
    FROM wanted AS w,
         (SELECT u.tid, bool_or(u.is_scanned) AS is_scanned
            FROM (SELECT tid, true FROM scanned
                  UNION ALL
                  SELECT unnest(NULLIF(current_setting('belay.passed', true), '')::tid[]), false) AS u (tid, is_scanned)
           GROUP BY u.tid) AS c,
         LATERAL (SELECT j.ctid AS tid, j.id, j.priority, j.ready_at, {key} AS key FROM belay_jobs AS j
                   WHERE j.ctid = c.tid AND {is_due} OFFSET 0) AS j
),
horizon AS MATERIALIZED (
  SELECT CASE WHEN count(*) = (SELECT %(width)s::bigint) THEN max(c.position) END AS position
    FROM candidate AS c WHERE c.is_scanned
)
