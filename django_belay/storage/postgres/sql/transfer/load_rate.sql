-- load_rate · belay_rate primary key
INSERT INTO belay_rate AS r (bucket, window_start, count)
SELECT g.bucket, g.window_start, g.count
  FROM json_populate_recordset(NULL::belay_rate, %(rows)s::json) AS g
ON CONFLICT (bucket, window_start) DO UPDATE SET count = least(r.count::bigint + excluded.count, 2147483647)
