-- Rank the first "width" due jobs after the marks and the jobs from find_passed.
{scan},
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
{horizon}
