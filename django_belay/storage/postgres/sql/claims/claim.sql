-- claim · contract §6 · belay_x_jobs_ready_idx, belay_x_jobs_awaiting_idx
-- Claim from queues without limits. One additional row, without a job, gives the number of index entries read.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan. Planning takes longer than the claim.
WITH {marks},
wanted AS (
  SELECT w.queue, w.take FROM unnest((SELECT %(queues)s::text[]), (SELECT %(takes)s::int[])) AS w (queue, take)
),
{pick},
{lease},
summary AS MATERIALIZED (
  SELECT {entries_read} - origin.entries AS entries FROM origin, (SELECT count(*) FROM picked) AS after_picking
)
SELECT j.*, s.* FROM summary AS s FULL JOIN claimed AS j ON false
