-- recent_outcomes · belay_jobs_prune_idx
-- unprepared
-- Count recently succeeded and failed jobs by queue and time slot. If the row limit is reached, the slots
-- cover only the period for which both counts are complete.
WITH ended AS MATERIALIZED (
  (SELECT j.queue, j.state, j.finished_at FROM belay_jobs AS j
    WHERE j.state = 'succeeded'
      AND j.finished_at >= %(since)s::timestamptz AND j.finished_at <= %(now)s::timestamptz
    ORDER BY j.finished_at DESC LIMIT %(most)s::bigint)
  UNION ALL
  (SELECT j.queue, j.state, j.finished_at FROM belay_jobs AS j
    WHERE j.state = 'failed'
      AND j.finished_at >= %(since)s::timestamptz AND j.finished_at <= %(now)s::timestamptz
    ORDER BY j.finished_at DESC LIMIT %(most)s::bigint)
),
known AS (
  SELECT greatest(%(since)s::timestamptz, max(o.first_at)) AS since
    FROM (SELECT min(e.finished_at) AS first_at FROM ended AS e
           GROUP BY e.state HAVING count(*) >= %(most)s::bigint) AS o
),
span AS (
  SELECT k.since, date_part('epoch', %(now)s::timestamptz - k.since) + 0.001 AS seconds FROM known AS k
)
SELECT e.queue,
       floor(date_part('epoch', e.finished_at - s.since) / s.seconds * %(slots)s::int)::int AS slot,
       count(*) FILTER (WHERE e.state = 'succeeded'),
       count(*) FILTER (WHERE e.state = 'failed'),
       s.seconds
  FROM ended AS e CROSS JOIN span AS s
 WHERE e.finished_at >= s.since
 GROUP BY e.queue, slot, s.seconds
