-- List a page of workflows, with a row for each state of their members. It also runs on SQLite.
--
-- "walk" is a loose scan of belay_x_jobs_workflow_order_idx for each wanted state. Members that were inserted
-- together have the same key, so one step passes a batch of any size. The other lookups use
-- belay_x_jobs_workflow_states_idx. Their ORDER BY keeps PostgreSQL from scanning the table, and the
-- expressions must match those of the indexes. SQLite compares an indexed expression only with a value that has
-- no type affinity, which || '' removes.
WITH RECURSIVE states (state, is_open, is_wanted) AS (
  SELECT column1, column2 = 'unfinished', %(state)s IN ('', column2)
    FROM (VALUES ('ready', 'unfinished'), ('running', 'unfinished'), ('awaiting', 'unfinished'), ('held', 'unfinished'),
                 ('paused', 'unfinished'), ('failed', 'failed'), ('cancelled', ''), ('succeeded', '')) AS known
), walk (state, inserted_at, workflow_id, found) AS (
  SELECT state, %(before)s, CAST(%(before_id)s AS text), 0 FROM states WHERE is_wanted
  UNION ALL
  SELECT w.state, j.inserted_at, j.workflow_id,
         -- If members were inserted at different times, only the newest counts toward the limit.
         w.found + CASE WHEN j.inserted_at = (
           SELECT m.inserted_at FROM belay_jobs AS m
            WHERE length(COALESCE(m.workflow_id, '')) > 0 AND COALESCE(m.workflow_id, '') = j.workflow_id || ''
              AND m.state = w.state
            ORDER BY m.inserted_at DESC LIMIT 1) THEN 1 ELSE 0 END
    FROM walk AS w
    -- With one comparison of row values, SQLite would read every entry that equals the key.
    JOIN belay_jobs AS j ON j.id = COALESCE(
           (SELECT n.id FROM belay_jobs AS n
             WHERE COALESCE(n.workflow_id, '') <> '' AND n.state = w.state
               AND n.inserted_at = w.inserted_at AND COALESCE(n.workflow_id, '') < w.workflow_id || ''
             ORDER BY COALESCE(n.workflow_id, '') DESC LIMIT 1),
           (SELECT n.id FROM belay_jobs AS n
             WHERE COALESCE(n.workflow_id, '') <> '' AND n.state = w.state
               AND n.inserted_at < w.inserted_at AND n.inserted_at > %(earliest)s
               AND COALESCE(n.workflow_id, '') <> w.workflow_id
             ORDER BY n.inserted_at DESC, COALESCE(n.workflow_id, '') DESC LIMIT 1))
   WHERE w.found < %(limit)s
), page AS (
  SELECT workflow_id, max(inserted_at) AS inserted_at FROM walk WHERE found > 0
   GROUP BY workflow_id ORDER BY 2 DESC, 1 DESC LIMIT %(limit)s
), members AS (
  SELECT p.workflow_id, p.inserted_at, s.state, s.is_open, s.is_wanted,
         (SELECT m.id FROM belay_jobs AS m
           WHERE length(COALESCE(m.workflow_id, '')) > 0 AND COALESCE(m.workflow_id, '') = p.workflow_id || ''
             AND m.state = s.state
           ORDER BY m.inserted_at LIMIT 1) AS id
    FROM page AS p CROSS JOIN states AS s
)
SELECT f.id, f.workflow_id, f.inserted_at, f.state,
       f.is_wanted AND f.inserted_at < (
         SELECT m.inserted_at FROM belay_jobs AS m
          WHERE length(COALESCE(m.workflow_id, '')) > 0 AND COALESCE(m.workflow_id, '') = f.workflow_id || ''
            AND m.state = f.state
          ORDER BY m.inserted_at DESC LIMIT 1) AS is_on_earlier_page,
       -- SQLite accepts no column in LIMIT. A subquery there lowers PostgreSQL's estimate, which avoids JIT compilation.
       CASE WHEN f.workflow_id IN (SELECT workflow_id FROM members WHERE is_open AND id IS NOT NULL)
            THEN (SELECT count(*) FROM (
                    SELECT 1 FROM belay_jobs AS m
                     WHERE length(COALESCE(m.workflow_id, '')) > 0 AND COALESCE(m.workflow_id, '') = f.workflow_id || ''
                       AND m.state = f.state
                     ORDER BY m.inserted_at LIMIT (SELECT %(max_unfinished)s + 1)) AS counted)
            ELSE (SELECT count(*) FROM (
                    SELECT 1 FROM belay_jobs AS m
                     WHERE length(COALESCE(m.workflow_id, '')) > 0 AND COALESCE(m.workflow_id, '') = f.workflow_id || ''
                       AND m.state = f.state
                     ORDER BY m.inserted_at LIMIT (SELECT %(max_finished)s + 1)) AS counted)
       END AS count
  FROM members AS f
 WHERE f.id IS NOT NULL
 ORDER BY f.inserted_at DESC, f.workflow_id DESC
