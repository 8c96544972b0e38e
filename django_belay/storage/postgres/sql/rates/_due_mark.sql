-- Move the line's mark (records.step_lines) from the "due" of "line" to that of "new_line". Either may have no row.
mark AS MATERIALIZED (
  SELECT (SELECT lpad(payload ->> 'due', 14, '0') || %(mark_suffix)s::text FROM line) AS old,
         (SELECT lpad(payload ->> 'due', 14, '0') || %(mark_suffix)s::text FROM new_line) AS new
), unmarked AS (
  DELETE FROM belay_signals AS s
   WHERE s.ctid = (
           SELECT m.tid FROM mark,
                  LATERAL (SELECT s.ctid AS tid FROM belay_signals AS s, generate_series(1, (SELECT 1))
                            WHERE s.scope = (SELECT %(due_scope)s::text) AND s.name BETWEEN mark.old AND mark.old
                            ORDER BY s.name DESC LIMIT 1) AS m
            WHERE mark.old IS DISTINCT FROM mark.new)
), marked AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT %(due_scope)s::text, mark.new,
         jsonb_build_array(n.payload -> 'name', n.payload -> 'key_hash', n.payload -> 'signature'), %(now)s::timestamptz
    FROM mark, new_line AS n WHERE mark.old IS DISTINCT FROM mark.new
  ON CONFLICT (scope, name) DO NOTHING
)
