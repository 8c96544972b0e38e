-- List the job IDs of the given groups in order, using belay_x_jobs_list_idx.
-- Each group is read up to the limit, and the results are merged.
SELECT found.id
  FROM unnest(%(states)s::text[], %(queues)s::text[], %(kinds)s::text[]) AS g (state, queue, kind)
 CROSS JOIN LATERAL (
   SELECT j.id FROM belay_jobs AS j
    WHERE j.state <> 'running'
      AND j.state COLLATE "C" = g.state AND j.queue COLLATE "C" = g.queue AND j.kind COLLATE "C" = g.kind
      AND j.id > %(after)s::bigint AND j.id < %(before)s::bigint
    ORDER BY j.id {order} LIMIT %(limit)s::bigint
 ) AS found
 ORDER BY found.id {order} LIMIT %(limit)s::bigint
