-- Charge the jobs in "charged" to the rate limit, if there is one (§6). Only a strict one has a mirror and slices.
debit AS (
  SELECT d.bucket, d.window_start, sum(k.jobs)::bigint * %(estimate)s::bigint AS amount
    FROM (SELECT c.key, count(*) AS jobs FROM charged AS c
           WHERE (SELECT %(bucket)s::text) IS NOT NULL GROUP BY c.key) AS k,
         LATERAL (VALUES (%(bucket)s::text, %(window)s::bigint),
                         (%(mirror)s::text, %(window)s::bigint * 1000 + %(mirror_offset)s::bigint),
                         ({slice_bucket}, %(slice)s::bigint)) AS d (bucket, window_start)
   WHERE d.bucket IS NOT NULL
   GROUP BY d.bucket, d.window_start
),
debited AS ({debit})
