-- make_step_line_due · belay_signals primary key
-- Lower a line's "due" and floors to those in a new state, or store that state. An empty front is replaced.
-- The caller holds the line's lock.
WITH {step_line},
lowered AS (
  SELECT line.tid, line.payload AS old, line.payload || jsonb_build_object(
           'due', least(line.payload -> 'due', new.state -> 'due'),
           'front', COALESCE(NULLIF(line.payload -> 'front', '[]'), new.state -> 'front'),
           'floors', (line.payload -> 'floors') || COALESCE((
             SELECT jsonb_object_agg(f.key, least(f.value, line.payload -> 'floors' ->> f.key))
               FROM jsonb_each_text(new.state -> 'floors') AS f), jsonb_build_object())) AS payload
    FROM line, (SELECT %(state)s::jsonb AS state) AS new
), updated AS (
  UPDATE belay_signals AS s SET payload = (SELECT payload FROM lowered)
   WHERE s.ctid = (SELECT tid FROM lowered WHERE payload <> old)
), new_line AS (
  SELECT COALESCE((SELECT payload FROM lowered), %(state)s::jsonb) AS payload
),
{due_entry}
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT %(line_scope)s::text, %(line)s::text, %(state)s::jsonb, %(now)s::timestamptz WHERE NOT EXISTS (TABLE line)
RETURNING name
