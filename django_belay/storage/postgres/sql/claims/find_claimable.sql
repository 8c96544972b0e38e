-- find_claimable · contract §6 · the indexes of claim
-- Return those of the "limited" queues that have due jobs, and the number of index entries read.
WITH {marks},
claimable AS MATERIALIZED (
  SELECT ARRAY (SELECT w.queue FROM unnest((SELECT %(limited)s::text[])) AS w (queue),
                       LATERAL (({due_ready}) UNION ALL ({due_awaiting}) LIMIT 1) AS r) AS queues
)
SELECT c.queues, {entries_read} - origin.entries FROM origin, claimable AS c
