-- Add the amounts in "debit" to their counters. They are clamped so that the int4 column cannot overflow.
-- The order prevents deadlocks between claims and the debits of running jobs.
INSERT INTO belay_rate AS r (bucket, window_start, count)
SELECT d.bucket, d.window_start, greatest(least(d.amount, 2147483647), -2147483647)::int
  FROM debit AS d ORDER BY d.bucket, d.window_start
ON CONFLICT (bucket, window_start) DO UPDATE
   SET count = greatest(least(r.count + CASE
         WHEN abs(excluded.count) < 2147483647 THEN excluded.count::bigint
         ELSE (SELECT d.amount FROM debit AS d WHERE d.bucket = r.bucket AND d.window_start = r.window_start)
       END, 2147483647), -2147483647)::int
