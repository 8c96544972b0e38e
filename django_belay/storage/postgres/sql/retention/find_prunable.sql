-- find_prunable · contract §8.7 · belay_jobs_prune_idx, belay_x_jobs_open_members_idx,
-- belay_x_jobs_failed_members_idx, belay_jobs_parent_idx, belay_x_jobs_key_idx, belay_jobs primary key
-- unprepared
-- Return a page of finished jobs past their retention period, oldest first, and whether each is still needed.
-- A job is needed while its parent or workflow is unfinished. A succeeded job is also needed while its parent
-- or another member of its workflow can be retried, and any other job while a cleanup job may read it.
-- Of the links that have continued, only the first is needed, and only while a later one exists.
-- The last column marks the parents that have continued or are under a shared budget.
WITH page AS MATERIALIZED (
  SELECT j.id, j.finished_at, j.inserted_at, j.unique_key, j.unique_mode, j.workflow_id,
         CASE WHEN NOT {has_continued} THEN j.parent_id END AS parent_id,
         CASE WHEN {has_continued} AND {first_id} = j.id THEN (
           SELECT true FROM belay_jobs AS c
            WHERE c.unique_key = {address} AND c.id > j.id AND c.meta -> '$first_job' = to_jsonb(j.id)
            ORDER BY c.id LIMIT 1
         ) END AS has_later_link,
         CASE WHEN j.meta ?| '{$budget_shared,$budget_ancestors}' OR {has_continued}
              THEN (SELECT true FROM belay_jobs AS c WHERE c.parent_id = j.id LIMIT 1) END AS heads_tree,
         CASE WHEN j.state <> 'succeeded' AND j.started_at IS NOT NULL THEN {needs_cleanup} OR (
           SELECT true FROM belay_jobs AS c WHERE c.unique_key = '$cleanup:' || j.id || ':' || {cancellation} LIMIT 1
         ) OR (
           SELECT true FROM belay_jobs AS c
            WHERE c.unique_key = '$cleanup:' || j.id || ':' || {cancellation} || ':abort' LIMIT 1
         ) END AS has_cleanup
    FROM belay_jobs AS j
   WHERE j.state = %(state)s::text
     AND j.finished_at IS NOT NULL
     AND j.finished_at <= %(before)s::timestamptz
     AND (j.finished_at, j.id) > (%(after)s::timestamptz, %(after_id)s::bigint)
   ORDER BY j.finished_at, j.id
   LIMIT %(limit)s::int
), needy AS MATERIALIZED (
  SELECT w.workflow_id
    FROM (SELECT DISTINCT page.workflow_id FROM page WHERE page.workflow_id IS NOT NULL) AS w
   WHERE EXISTS (SELECT 1 FROM belay_jobs AS m
                  WHERE m.workflow_id = w.workflow_id
                    AND m.state IN ('ready', 'running', 'awaiting', 'held', 'paused'))
      OR (%(state)s::text = 'succeeded'
          AND EXISTS (SELECT 1 FROM belay_jobs AS m
                       WHERE m.workflow_id = w.workflow_id AND m.state IN ('failed', 'cancelled')))
)
SELECT page.id, page.finished_at, page.inserted_at,
       CASE WHEN page.unique_mode = 'window' THEN page.unique_key END,
       page.has_cleanup IS TRUE OR page.has_later_link IS TRUE
         OR EXISTS (SELECT 1 FROM needy AS n WHERE n.workflow_id = page.workflow_id)
         OR EXISTS (SELECT 1 FROM belay_jobs AS p
                     WHERE p.id = page.parent_id
                       AND (p.state IN ('ready', 'running', 'awaiting', 'held', 'paused')
                            OR (%(state)s::text = 'succeeded' AND p.state IN ('failed', 'cancelled')))),
       page.heads_tree
  FROM page
 ORDER BY page.finished_at, page.id
