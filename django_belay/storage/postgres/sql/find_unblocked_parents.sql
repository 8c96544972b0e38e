-- find_unblocked_parents · contract §8.4 · belay_x_jobs_await_name_idx, belay_jobs_parent_idx,
-- belay_x_jobs_open_children_idx
-- Find jobs that are waiting for their children although all of them have finished.
SELECT w.id
  FROM belay_jobs AS w
 WHERE w.state = 'awaiting' AND w.await_name IN ('$children', '$any')
   AND (w.await_name = '$children' OR {wait_list} ? '$children')
   AND (%(ids)s::bigint[] IS NULL OR w.id = ANY(%(ids)s::bigint[]))
   AND EXISTS (SELECT 1 FROM belay_jobs AS c WHERE c.parent_id = w.id)
   AND NOT EXISTS (SELECT 1 FROM belay_jobs AS c
                    WHERE c.parent_id = w.id
                      AND c.state IN ('ready', 'running', 'awaiting', 'held', 'paused'))
 ORDER BY w.id
 LIMIT %(limit)s::int
