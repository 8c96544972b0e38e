-- put_cap · belay_x_usage primary key
INSERT INTO belay_x_usage (name, period, key_hash, key, schema_name, usd_micros, tokens)
VALUES (%(name)s::text, '', %(key_hash)s::text, %(key)s::text, %(schema_name)s::text, %(usd_micros)s::bigint,
        %(tokens)s::bigint)
ON CONFLICT (name, period, key_hash) DO UPDATE SET usd_micros = excluded.usd_micros, tokens = excluded.tokens
