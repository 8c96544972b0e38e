-- find_turns_unindexed · belay_x_jobs_ready_idx
-- unprepared
-- Like find_turns, without the index of the keys. It reads all due jobs of the queue.
SELECT FROM set_config('belay.turns', ARRAY (
  SELECT r.tid
    FROM (SELECT j.ctid AS tid, row_number() OVER (
                   PARTITION BY hashtextextended({key}, 0) ORDER BY j.priority, j.ready_at NULLS FIRST, j.id) AS rank
            FROM belay_jobs AS j
           WHERE j.state = 'ready' AND j.queue = %(queue)s::text
             AND (j.ready_at IS NULL OR j.ready_at <= %(now)s::timestamptz)) AS r
   WHERE r.rank <= least(%(per_key)s::bigint, %(take)s::bigint)
)::text, true)
