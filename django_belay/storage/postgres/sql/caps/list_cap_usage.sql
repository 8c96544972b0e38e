-- list_cap_usage · belay_x_usage primary key
-- Join the usage in one period with the own amounts, for a range of keys.
WITH found AS MATERIALIZED (
  SELECT u.*, CASE WHEN %(is_usd)s::bool THEN u.usd_micros ELSE u.tokens END AS amount
    FROM (VALUES (''), (%(period)s::text)) AS p (period),
         LATERAL (SELECT u.* FROM belay_x_usage AS u, generate_series(1, (SELECT 1))
                   WHERE u.name = (SELECT %(name)s::text) AND u.period = p.period
                     AND u.key_hash BETWEEN (SELECT %(first_hash)s::text) AND (SELECT %(last_hash)s::text)
                   ORDER BY u.key_hash LIMIT (SELECT NULL::int)) AS u
)
SELECT key_hash, min(key), min(schema_name), COALESCE(max(usd_micros) FILTER (WHERE period <> ''), 0),
       COALESCE(max(tokens) FILTER (WHERE period <> ''), 0), max(amount) FILTER (WHERE period = '')
  FROM found GROUP BY key_hash
 ORDER BY COALESCE(max(amount) FILTER (WHERE period <> ''), 0) DESC, key_hash LIMIT %(limit)s::int
