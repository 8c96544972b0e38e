-- charge_caps · the primary keys of belay_x_usage and belay_jobs
-- Add a step's cost to its caps, unless its job is missing. The order prevents deadlocks.
INSERT INTO belay_x_usage AS u (name, period, key_hash, key, schema_name, usd_micros, tokens, max_usd_micros, max_tokens)
SELECT c.name, c.period, c.key_hash, c.key, c.schema_name, %(usd_micros)s::bigint, %(tokens)s::bigint,
       %(usd_micros)s::bigint, %(tokens)s::bigint
  FROM json_to_recordset((SELECT %(charges)s::json))
         AS c (name text, period text, key_hash text, key text, schema_name text)
 WHERE EXISTS (SELECT FROM belay_jobs AS j WHERE j.id = %(job_id)s::bigint) AND {same_job}
 ORDER BY c.name
ON CONFLICT (name, period, key_hash) DO UPDATE
   SET usd_micros = u.usd_micros + excluded.usd_micros, tokens = u.tokens + excluded.tokens,
       max_usd_micros = GREATEST(u.max_usd_micros, excluded.max_usd_micros),
       max_tokens = GREATEST(u.max_tokens, excluded.max_tokens)
RETURNING u.name
