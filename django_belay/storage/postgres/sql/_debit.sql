-- Add the amount in "debit" to the current window. It is clamped so that the int4 column cannot overflow.
INSERT INTO belay_rate AS r (bucket, window_start, count)
SELECT %(bucket)s::text, %(window)s::bigint, greatest(least(debit.amount, 2147483647), -2147483647)::int
  FROM debit
ON CONFLICT (bucket, window_start) DO UPDATE
   SET count = greatest(least(r.count + (SELECT amount FROM debit), 2147483647), -2147483647)::int
