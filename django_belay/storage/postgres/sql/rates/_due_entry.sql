-- Move the line's due entry (records.step_lines) from the "due" of "line" to that of "new_line". Either may have no row.
entry AS MATERIALIZED (
  SELECT (SELECT lpad(payload ->> 'due', 14, '0') || %(due_entry_suffix)s::text FROM line) AS old,
         (SELECT lpad(payload ->> 'due', 14, '0') || %(due_entry_suffix)s::text FROM new_line) AS new
), removed_entry AS (
  DELETE FROM belay_signals AS s
   WHERE s.ctid = (
           SELECT m.tid FROM entry,
                  LATERAL (SELECT s.ctid AS tid FROM belay_signals AS s, generate_series(1, (SELECT 1))
                            WHERE s.scope = (SELECT %(due_scope)s::text) AND s.name BETWEEN entry.old AND entry.old
                            ORDER BY s.name DESC LIMIT 1) AS m
            WHERE entry.old IS DISTINCT FROM entry.new)
), added_entry AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT %(due_scope)s::text, entry.new,
         jsonb_build_array(n.payload -> 'name', n.payload -> 'key_hash', n.payload -> 'signature'), %(now)s::timestamptz
    FROM entry, new_line AS n WHERE entry.old IS DISTINCT FROM entry.new
  ON CONFLICT (scope, name) DO NOTHING
)
