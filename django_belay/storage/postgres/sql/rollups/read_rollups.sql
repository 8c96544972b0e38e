-- read_rollups · belay_x_rollups primary key
-- unprepared
-- OFFSET 0 keeps one index scan per period, even if the table has no statistics yet.
SELECT r.*
  FROM unnest(%(resolutions)s::integer[], %(starts)s::bigint[]) AS p (resolution, start),
       LATERAL (SELECT r.resolution, r.start, r.queue, r.kind, r.counts::text
                  FROM belay_x_rollups AS r
                 WHERE r.resolution = p.resolution AND r.start = p.start
                   AND (r.queue = %(queue)s::text OR (%(queue)s::text IS NULL AND r.queue <> ''))
                   AND (r.kind = %(kind)s::text OR (%(kind)s::text IS NULL AND r.kind <> ''))
                OFFSET 0) AS r
