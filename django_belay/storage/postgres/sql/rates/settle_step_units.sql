-- settle_step_units · the primary keys of belay_rate and belay_signals
-- Correct a call's tokens and delete its holds. Return those of its limits that have a line.
WITH debit AS (
  SELECT * FROM unnest((SELECT %(buckets)s::text[]), (SELECT %(windows)s::bigint[]), (SELECT %(amounts)s::bigint[]))
                  AS d (bucket, window_start, amount)
),
debited AS ({debit}),
released AS (
  DELETE FROM belay_signals AS s
   WHERE s.ctid = ANY (ARRAY (
           SELECT h.tid FROM unnest((SELECT %(scopes)s::text[])) AS w (scope),
                  LATERAL (SELECT s.ctid AS tid FROM belay_signals AS s, generate_series(1, (SELECT 1))
                            WHERE s.scope = w.scope
                              AND s.name BETWEEN (SELECT %(hold)s::text) AND (SELECT %(hold)s::text)
                            ORDER BY s.name DESC LIMIT 1) AS h))
)
SELECT w.line FROM unnest((SELECT %(lines)s::text[])) AS w (line),
       LATERAL (SELECT FROM belay_signals AS s, generate_series(1, (SELECT 1))
                 WHERE s.scope = (SELECT %(line_scope)s::text) AND s.name BETWEEN w.line AND w.line
                 ORDER BY s.name DESC LIMIT 1) AS s
