-- dump_usage · belay_x_usage primary key
SELECT u.name, u.period, u.key_hash, u.key, u.schema_name, u.usd_micros, u.tokens, u.max_usd_micros, u.max_tokens
  FROM belay_x_usage AS u ORDER BY u.name, u.period, u.key_hash
