-- debit_rate · contract §6, rate · belay_rate primary key
-- Clamp the count so that the int4 column cannot overflow.
INSERT INTO belay_rate AS r (bucket, window_start, count)
VALUES (%(bucket)s::text, %(window)s::bigint,
        greatest(least(%(amount)s::bigint, 2147483647), -2147483647)::int)
ON CONFLICT (bucket, window_start) DO UPDATE
   SET count = greatest(least(r.count::bigint + %(amount)s::bigint, 2147483647), -2147483647)::int
