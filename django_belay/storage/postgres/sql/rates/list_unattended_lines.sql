-- list_unattended_lines · belay_signals primary key
-- Return the states of the lines that no worker is serving. See is_unattended() in storage.base.waking.
SELECT s.payload FROM belay_signals AS s
 WHERE s.scope = %(line_scope)s::text
   AND ((s.payload ->> 'due')::bigint <= %(due_ms)s::bigint
        OR %(signatures)s::jsonb ->> (s.payload ->> 'name') <> s.payload ->> 'signature'
        OR s.payload -> 'front' = '[]')
 ORDER BY (s.payload ->> 'due')::bigint LIMIT %(limit)s::int
