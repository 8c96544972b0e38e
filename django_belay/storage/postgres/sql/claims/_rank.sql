-- Rank the first "width" due jobs after the marks and the jobs from find_passed. A fair queue adds the jobs from
-- find_turns, and the first due awaiting jobs, which the index of the keys lacks.
-- A claim without a search of its own reads the first jobs of the last one ("found") that are still due.
{scan},
found AS MATERIALIZED (
  SELECT f.tid
    FROM wanted AS w, unnest((SELECT %(found)s::text::tid[])) AS f (tid),
         LATERAL (SELECT FROM belay_jobs AS j WHERE j.ctid = f.tid AND {is_due} OFFSET 0) AS j
   LIMIT (SELECT %(found_width)s::bigint)
),
candidate AS MATERIALIZED (
  SELECT j.tid, j.id, j.priority, j.ready_at, j.key, c.is_scanned,
         row_number() OVER (ORDER BY j.priority, j.ready_at NULLS FIRST, j.id) AS position,
         row_number() OVER (PARTITION BY j.key ORDER BY j.priority, j.ready_at NULLS FIRST, j.id) AS rank
    FROM wanted AS w,
         (SELECT u.tid, bool_or(u.is_scanned) AS is_scanned
            FROM (SELECT tid, true FROM scanned
                  UNION ALL
                  (SELECT r.tid, false FROM wanted AS w, LATERAL ({due_awaiting}) AS r
                    WHERE (SELECT %(is_fair)s::boolean) LIMIT (SELECT %(width)s::bigint))
                  UNION ALL
                  SELECT tid, false FROM found
                  UNION ALL
                  SELECT unnest(NULLIF(current_setting('belay.passed', true), '')::tid[]
                                || NULLIF(current_setting('belay.turns', true), '')::tid[]), false) AS u (tid, is_scanned)
           GROUP BY u.tid) AS c,
         LATERAL (SELECT j.ctid AS tid, j.id, j.priority, j.ready_at, {key} AS key FROM belay_jobs AS j
                   WHERE j.ctid = c.tid AND {is_due} OFFSET 0) AS j
),
{horizon}
