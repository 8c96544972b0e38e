-- find_unblocked_parents · contract §8.4 · belay_jobs primary key, belay_jobs_parent_idx,
-- belay_x_jobs_open_children_idx
-- Return those of the jobs that are waiting for their children although all of them have finished.
-- The || avoids the indexes of waiting jobs. Scalar subqueries are used because a join might scan all children.
SELECT w.id
  FROM belay_jobs AS w
 WHERE w.id = ANY((SELECT %(ids)s::bigint[])::bigint[]) AND w.state || '' = 'awaiting'
   AND CASE WHEN w.await_name NOT IN ('$children', '$any') THEN false
            WHEN (SELECT true FROM belay_jobs AS c
                   WHERE c.parent_id = w.id AND c.state IN ('ready', 'running', 'awaiting', 'held', 'paused')
                   LIMIT 1) THEN false
            WHEN (SELECT true FROM belay_jobs AS c WHERE c.parent_id = w.id LIMIT 1)
            THEN w.await_name = '$children' OR {wait_list} ? '$children' END
 ORDER BY w.id
