-- put_queue · contract §3 · primary keys
-- Other SDKs reject unknown options, so each of the "rate_flags" becomes a row in belay_x_queues that pauses
-- nothing. It applies while it has the updated_at of the options, so another program's write replaces it too.
WITH flag AS (
  SELECT f.name, COALESCE((%(opts)s::jsonb -> 'rate_flags') ? f.flag, false) AS is_set
    FROM (SELECT %(name)s::text AS name) AS q, LATERAL {flag_rows}
),
cleared AS (DELETE FROM belay_x_queues AS x USING flag AS f WHERE x.name = f.name AND NOT f.is_set),
flagged AS (
  INSERT INTO belay_x_queues (name, updated_at) SELECT f.name, %(now)s::timestamptz FROM flag AS f WHERE f.is_set
  ON CONFLICT (name) DO UPDATE SET updated_at = excluded.updated_at
)
INSERT INTO belay_queues (name, opts, updated_at)
SELECT %(name)s::text, CASE jsonb_typeof(o.opts) WHEN 'object' THEN o.opts - 'rate_flags' ELSE o.opts END,
       %(now)s::timestamptz
  FROM (SELECT %(opts)s::jsonb AS opts) AS o
ON CONFLICT (name) DO UPDATE SET opts = excluded.opts, updated_at = excluded.updated_at
