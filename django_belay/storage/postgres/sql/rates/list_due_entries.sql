-- list_due_entries · belay_signals primary key
-- Describe the lines that became due in a range of time. The range leaves out all but the newest dead rows.
SELECT s.payload ->> 0, s.payload ->> 1, s.payload ->> 2 FROM belay_signals AS s, generate_series(1, (SELECT 1))
 WHERE s.scope = (SELECT %(due_scope)s::text)
   AND s.name > (SELECT lpad(%(since_ms)s::bigint::text, 14, '0'))
   AND s.name < (SELECT lpad((%(due_ms)s::bigint + 1)::text, 14, '0'))
 ORDER BY s.name LIMIT (SELECT NULL::int)
