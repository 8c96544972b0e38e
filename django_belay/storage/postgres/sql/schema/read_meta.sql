-- read_meta · contract §1
-- Before migration 3 adds contract_major, the major version is 1.
SELECT max(m.version), COALESCE(max((to_jsonb(m) ->> 'contract_major')::int), 1) FROM belay_meta AS m
