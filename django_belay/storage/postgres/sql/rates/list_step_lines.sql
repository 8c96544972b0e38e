-- list_step_lines · belay_signals primary key
SELECT s.payload ->> 'name', s.payload ->> 'key_hash', s.payload ->> 'signature'
  FROM belay_signals AS s, LATERAL (SELECT %(signatures)s::jsonb ->> (s.payload ->> 'name') AS signature) AS q
 WHERE s.scope = %(line_scope)s::text
   AND (q.signature <> s.payload ->> 'signature'
        OR COALESCE((s.payload ->> 'due')::bigint <= %(due_ms)s::bigint, true))
