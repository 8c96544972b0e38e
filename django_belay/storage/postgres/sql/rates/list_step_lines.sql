-- list_step_lines · belay_signals primary key
SELECT s.payload ->> 'name', s.payload ->> 'key_hash', s.payload ->> 'quota'
  FROM belay_signals AS s, LATERAL (SELECT %(quotas)s::jsonb ->> (s.payload ->> 'name') AS quota) AS q
 WHERE s.scope = %(line_scope)s::text
   AND (q.quota <> s.payload ->> 'quota' OR COALESCE((s.payload ->> 'due')::bigint <= %(due_ms)s::bigint, true))
