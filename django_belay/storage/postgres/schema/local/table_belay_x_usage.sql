-- The usage of each cap in RATES, by period and key. It is never pruned. A period is a local month or day, such as
-- 2030-01 or 2030-01-31. The row with an empty period has a key's own amount instead, in usd_micros or tokens.
-- The last two columns have the highest cost of one call.
CREATE TABLE IF NOT EXISTS belay_x_usage (
  name text COLLATE "C" NOT NULL,
  period text COLLATE "C" NOT NULL,
  key_hash text COLLATE "C" NOT NULL,
  key text NOT NULL,
  schema_name text NOT NULL,
  usd_micros bigint,
  tokens bigint,
  max_usd_micros bigint,
  max_tokens bigint,
  PRIMARY KEY (name, period, key_hash)
);
