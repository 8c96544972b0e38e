-- claim_partitioned · contract §6, partitioned · the indexes of claim_limited
-- Rank the first "width" due jobs after the marks, together with the jobs from find_passed, and claim those
-- whose keys have room. Whether a job is picked depends only on earlier jobs, so this gives the first jobs that
-- ranking the whole queue would. One additional row, without a job, gives:
-- - the number of index entries read, and the number of jobs that the rate limit admitted
-- - whether the scan ended before the queue did
-- - the last job that was examined in each priority, and the keys that have jobs left before those
WITH {marks},
{admit},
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
),
busy AS MATERIALIZED (
  SELECT jsonb_object_agg(k.key, k.jobs) AS keys
    FROM (SELECT (SELECT {key} FROM belay_jobs AS j WHERE j.ctid = r.tid) AS key, count(*) AS jobs
            FROM running AS r GROUP BY 1) AS k
),
picked AS MATERIALIZED (
  SELECT r.id, r.position
    FROM wanted AS w
   CROSS JOIN LATERAL (
     SELECT r.id, r.position
       FROM (SELECT c.* FROM candidate AS c
              WHERE c.rank <= %(per_key)s::bigint - COALESCE(((SELECT keys FROM busy) ->> c.key)::bigint, 0)
                AND c.position <= COALESCE((SELECT position FROM horizon), c.position)
              ORDER BY c.position) AS r,
            LATERAL ({lock_due}) AS l
      LIMIT w.take) AS r
),
{lease},
{debit_picked},
reached AS MATERIALIZED (
  SELECT CASE WHEN count(*) = (SELECT take FROM wanted) THEN COALESCE(max(p.position), 0)
              ELSE (SELECT position FROM horizon) END AS position
    FROM picked AS p
),
last AS (
  SELECT DISTINCT ON (c.priority) c.priority, c.ready_at, c.id
    FROM candidate AS c WHERE c.position <= COALESCE((SELECT position FROM reached), c.position)
   ORDER BY c.priority, c.position DESC
),
summary AS MATERIALIZED (
  SELECT {entries_read} - origin.entries AS entries, w.take, reached.position IS NOT NULL AS has_more,
         l.priorities, l.ready_ats, l.ids,
         ARRAY (SELECT DISTINCT c.key FROM candidate AS c
                 WHERE c.id <> ALL (ARRAY (SELECT p.id FROM picked AS p))
                   AND (c.position <= COALESCE(reached.position, c.position)
                        OR c.key = ANY ((SELECT %(passed)s::text[])::text[]))) AS passed
    FROM origin, wanted AS w, reached,
         (SELECT array_agg(priority) AS priorities, array_agg(ready_at) AS ready_ats, array_agg(id) AS ids
            FROM last) AS l
)
SELECT j.*, s.* FROM summary AS s FULL JOIN claimed AS j ON false
