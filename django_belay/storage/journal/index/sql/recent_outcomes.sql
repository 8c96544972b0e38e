WITH ended AS MATERIALIZED (
  SELECT * FROM (SELECT j.queue, j.state, j.finished_at FROM belay_jobs AS j
    WHERE j.state = 'succeeded' AND j.finished_at >= %(since)s AND j.finished_at <= %(now)s
    ORDER BY j.finished_at DESC LIMIT %(most)s)
  UNION ALL
  SELECT * FROM (SELECT j.queue, j.state, j.finished_at FROM belay_jobs AS j
    WHERE j.state = 'failed' AND j.finished_at >= %(since)s AND j.finished_at <= %(now)s
    ORDER BY j.finished_at DESC LIMIT %(most)s)
),
known AS (
  SELECT max(%(since)s, ifnull(max(o.first_at), %(since)s)) AS since
    FROM (SELECT min(e.finished_at) AS first_at FROM ended AS e
           GROUP BY e.state HAVING count(*) >= %(most)s) AS o
),
span AS (
  SELECT k.since, 86400 * (julianday(%(now)s) - julianday(k.since)) + 0.001 AS seconds
    FROM known AS k
)
SELECT e.queue,
       CAST(86400 * (julianday(e.finished_at) - julianday(s.since)) / s.seconds * %(slots)s AS integer) AS slot,
       sum(e.state = 'succeeded'),
       sum(e.state = 'failed'),
       s.seconds
  FROM ended AS e CROSS JOIN span AS s
 WHERE e.finished_at >= s.since
 GROUP BY e.queue, slot
