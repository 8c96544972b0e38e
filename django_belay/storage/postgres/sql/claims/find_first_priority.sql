-- find_first_priority · contract §6 · the indexes of claim
-- Return the priority of a queue's first due job, or null.
WITH {marks}
SELECT min(r.priority) FROM (SELECT (SELECT %(queue)s::text) AS queue) AS w,
       LATERAL ((SELECT d.priority FROM ({due_ready}) AS d LIMIT 1)
                UNION ALL (SELECT d.priority FROM ({due_awaiting}) AS d LIMIT 1)) AS r
