-- add_rollups · belay_x_rollups primary key, belay_x_rollup_writers primary key
-- Rows are locked in key order, so concurrent writers cannot deadlock. OFFSET 0 parses the old counters once.
WITH accepted AS (
  INSERT INTO belay_x_rollup_writers AS w (writer, batch, written_at)
  VALUES (%(writer)s::text, %(batch)s::bigint, %(now)s::bigint)
  ON CONFLICT (writer) DO UPDATE SET batch = excluded.batch, written_at = excluded.written_at
   WHERE w.batch < excluded.batch
  RETURNING w.writer
)
INSERT INTO belay_x_rollups AS r (resolution, start, queue, kind, counts)
SELECT (n.item ->> 0)::integer, (n.item ->> 1)::bigint, n.item ->> 2, n.item ->> 3, (n.item -> 4)::json
  FROM accepted, jsonb_array_elements(%(rollups)s::jsonb) AS n (item)
 ORDER BY 1, 2, 3, 4
ON CONFLICT (resolution, start, queue, kind) DO UPDATE
   SET counts = (SELECT (o.counts || (
                           SELECT jsonb_object_agg(c.key, c.value::numeric + COALESCE((o.counts -> c.key)::numeric, 0))
                             FROM json_each_text(excluded.counts) AS c))::json
                   FROM (SELECT r.counts::jsonb OFFSET 0) AS o (counts))
