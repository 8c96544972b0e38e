-- mark_late_signals · contract §8.1 · belay_x_signals_age_idx, belay_jobs and belay_steps primary keys
-- Read a page of signals, oldest first, and mark the jobs that have continued without one that was sent to them.
-- Returns the last timestamp of the page, or NULL if there is no other page.
-- The conditions on names and steps only save work: records/unread_signals.py decides what moves.
-- Earlier releases did not move signals. Those that are well older than the continuation stay there.
WITH page AS MATERIALIZED (
  SELECT s.name, s.inserted_at,
         CASE WHEN s.name ^@ '$' OR s.scope !~ '^job:[1-9][0-9]{0,17}$' THEN NULL
              WHEN s.name ~ '#\d+$' AND s.payload ?& '{approved,by}' THEN NULL
              ELSE substr(s.scope, 5)::bigint END AS job_id
    FROM belay_signals AS s
   WHERE s.inserted_at > COALESCE((SELECT %(after)s::timestamptz), '-infinity')
     AND s.inserted_at <= (SELECT %(until)s::timestamptz)
   ORDER BY s.inserted_at
   FETCH FIRST (SELECT %(limit)s::int) ROWS WITH TIES
), marked AS (
  INSERT INTO belay_signals (scope, name, payload, inserted_at)
  SELECT DISTINCT '$in_transit', lpad(p.job_id::text, 19, '0') || 0, to_jsonb(p.job_id), %(now)s::timestamptz
    FROM page AS p
   WHERE p.job_id IS NOT NULL
     AND (SELECT (SELECT 1 FROM belay_steps AS w
                   WHERE w.job_id = j.id
                     AND w.name > '$await:' || p.name || ':' AND w.name < '$await:' || p.name || ':z'
                     AND position(convert_to(replace(to_char(p.inserted_at AT TIME ZONE 'UTC',
                           'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), '.000000', ''), 'UTF8') IN w.value) > 0
                   LIMIT 1) IS NULL
            FROM belay_jobs AS j
           WHERE j.id = p.job_id AND {has_continued} AND j.finished_at < p.inserted_at + interval '1 minute')
   ORDER BY 2
  ON CONFLICT DO NOTHING
)
SELECT CASE WHEN count(*) >= %(limit)s::int THEN max(page.inserted_at) END FROM page
