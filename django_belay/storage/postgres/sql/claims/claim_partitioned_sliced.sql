-- claim_partitioned_sliced · contract §6, partitioned · the indexes of claim_limited
-- Like claim_partitioned, under a strict or per-key rate limit. A key's places that its rate limit has no room
-- for count as busy, so the bookmark passes its backlog as it does at the concurrency limit.
WITH {marks},
{admit_sliced},
{rank},
busy AS MATERIALIZED (
  SELECT jsonb_object_agg(k.key, GREATEST(
           k.jobs, CASE WHEN %(is_per_key)s::boolean THEN %(per_key)s::bigint - {rate_room} END)) AS keys
    FROM (SELECT u.key, sum(u.jobs) AS jobs
            FROM (SELECT (SELECT {key} FROM belay_jobs AS j WHERE j.ctid = r.tid), 1 FROM running AS r
                  UNION ALL
                  SELECT c.key, 0 FROM candidate AS c WHERE c.rank = 1) AS u (key, jobs)
           GROUP BY u.key) AS k
),
{pick_ranked},
{lease},
charged AS (SELECT c.key FROM candidate AS c WHERE c.id = ANY (ARRAY (SELECT p.id FROM picked AS p))),
{debit_sliced},
{partitioned_result}
