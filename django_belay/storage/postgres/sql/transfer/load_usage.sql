-- load_usage · belay_x_usage primary key
-- Usage adds up, but a key keeps any own amount that it has.
INSERT INTO belay_x_usage AS u (name, period, key_hash, key, schema_name, usd_micros, tokens, max_usd_micros, max_tokens)
SELECT g.name, g.period, g.key_hash, g.key, g.schema_name, g.usd_micros, g.tokens, g.max_usd_micros, g.max_tokens
  FROM json_populate_recordset(NULL::belay_x_usage, %(rows)s::json) AS g
ON CONFLICT (name, period, key_hash) DO UPDATE
   SET usd_micros = u.usd_micros + excluded.usd_micros, tokens = u.tokens + excluded.tokens,
       max_usd_micros = GREATEST(u.max_usd_micros, excluded.max_usd_micros),
       max_tokens = GREATEST(u.max_tokens, excluded.max_tokens)
 WHERE u.period <> ''
