-- The bucket of the slices of partition key k.key. It must match the one in records.slices.
%(slice_prefix)s::text
  || left(encode(sha256(convert_to(CASE WHEN %(is_per_key)s::boolean THEN k.key ELSE '' END, 'UTF8')), 'hex'), 32)
