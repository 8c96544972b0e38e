-- The partition key of job j (§6). Its hash must match the expression in partition.index_script().
COALESCE(CASE %(field)s::text WHEN 'input' THEN j.input ELSE j.meta END ->> %(key)s::text, '')
