-- claim_partitioned · contract §6, partitioned; a fair queue differs from its order · the indexes of claim_limited
-- Rank the first "width" due jobs after the marks, together with the jobs from find_passed, and claim those
-- whose keys have room. Whether a job is picked depends only on earlier jobs, so this gives the first jobs that
-- ranking the whole queue would. In a fair queue the keys take turns instead (see rotation.py).
-- One additional row, without a job, gives:
-- - the number of index entries read, and the number of jobs that the rate limit admitted
-- - whether the scan ended before the queue did
-- - the last job that was examined in each priority, and the keys that have jobs left before those
-- - the first job that was examined
-- - for a fair queue, the ID, priority and key hash of each job that could have been claimed, in the order of their
--   turns, all candidates, and "front"
WITH {marks},
{admit},
{rank},
{busy},
room AS MATERIALIZED (
  SELECT jsonb_object_agg(k.key, {rate_room}) AS keys
    FROM candidate AS k WHERE k.rank = 1 AND (SELECT %(is_per_key)s::boolean)
),
allowed AS (
  SELECT c.* FROM candidate AS c WHERE c.rank <= COALESCE(((SELECT keys FROM room) ->> c.key)::bigint, c.rank)
),
{pick_turns},
{lease},
charged AS (SELECT c.key FROM candidate AS c WHERE c.id = ANY (ARRAY (SELECT p.id FROM picked AS p))),
{debit_charged},
-- The marks move to the last job that was claimed or, in a fair queue, stop before the first that waits for its turn.
reached AS MATERIALIZED (
  SELECT CASE WHEN count(*) < (SELECT take FROM wanted) THEN (TABLE horizon)
              WHEN NOT %(is_fair)s::boolean THEN COALESCE(max(p.position), 0)
              ELSE LEAST((TABLE horizon), (SELECT min(t.position) - 1 FROM turn AS t
                                            WHERE t.id <> ALL (ARRAY (SELECT p.id FROM picked AS p)))) END AS position
    FROM picked AS p
),
{scan_summary}
SELECT j.*, s.*
  FROM (SELECT summary.*,
               (SELECT json_agg(ARRAY[t.id, t.priority, t.hash] ORDER BY t.number)::text FROM turn AS t
                 WHERE (SELECT %(is_fair)s::boolean)) AS turns,
               ARRAY (SELECT c.id FROM candidate AS c WHERE (SELECT %(is_fair)s::boolean)) AS candidates, front.*
          FROM summary LEFT JOIN front ON true) AS s
  FULL JOIN claimed AS j ON false
