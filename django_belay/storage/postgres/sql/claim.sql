-- claim · contract §6 · belay_x_jobs_ready_idx, belay_x_jobs_awaiting_idx
-- Claim from queues without limits. One additional row, without a job, gives the number of index entries read
-- and lists the "limited" queues that have due jobs.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan. Planning takes longer than the claim.
WITH {marks},
wanted AS (
  SELECT w.queue, w.take FROM unnest((SELECT %(queues)s::text[]), (SELECT %(takes)s::int[])) AS w (queue, take)
),
{pick},
{lease},
claimable AS MATERIALIZED (
  SELECT ARRAY (SELECT w.queue FROM unnest((SELECT %(limited)s::text[])) AS w (queue),
                       LATERAL (({due_ready}) UNION ALL ({due_awaiting}) LIMIT 1) AS r) AS queues
    FROM (SELECT count(*) FROM picked) AS after_picking
),
summary AS MATERIALIZED (SELECT {entries_read} - origin.entries AS entries, c.queues FROM origin, claimable AS c)
SELECT j.*, s.* FROM summary AS s FULL JOIN claimed AS j ON false
