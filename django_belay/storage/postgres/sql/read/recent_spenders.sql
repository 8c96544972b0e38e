-- recent_spenders · belay_x_steps_cost_idx, belay_jobs primary key
-- unprepared
-- Sum the cost of recent steps by job kind, most expensive first.
SELECT j.kind, sum(s.usd_micros) AS usd_micros, sum(s.tokens) AS tokens
  FROM (SELECT t.job_id, t.usd_micros, t.tokens FROM belay_steps AS t
         WHERE (t.usd_micros <> 0 OR t.tokens <> 0)
           AND t.inserted_at > %(since)s::timestamptz AND t.inserted_at <= %(now)s::timestamptz
         ORDER BY t.inserted_at DESC LIMIT %(most)s::bigint) AS s
  JOIN belay_jobs AS j ON j.id = s.job_id
 GROUP BY j.kind
 ORDER BY 2 DESC, 3 DESC, 1
 LIMIT %(kinds)s::int
