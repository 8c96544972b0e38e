-- merge_calls · belay_x_jobs_key_idx, belay_jobs_unique_incomplete_idx
-- Merge the calls of each debounce key into its waiting job, and release that job if the key has no current
-- one. See records.debounce. The caller holds the keys' advisory locks.
-- No row lock is waited for, and a row that changes during the statement counts as locked. A key with a locked
-- call is left to the sweeper, so that calls keep their order. A locked current job is probably being claimed,
-- so it counts as started.
-- The LIMITs and the cast to int lower the estimated number of rows, so that the writes never scan the table.
WITH held AS MATERIALIZED (
  SELECT k.current_key, k.next_key, l.*, l.tid IS DISTINCT FROM seen.tid AS is_locked
    FROM unnest((SELECT %(current_keys)s::text[]), (SELECT %(next_keys)s::text[])) AS k (current_key, next_key)
   CROSS JOIN LATERAL ({held_calls} LIMIT (SELECT NULL::int)) AS seen
    LEFT JOIN LATERAL (
     SELECT j.ctid AS tid, j.id, j.unique_mode IS NULL AS is_call, j.queue, j.input, j.meta, j.priority,
            j.max_attempts, j.partition_key, j.budget_usd_micros, j.budget_tokens, j.ready_at
       FROM belay_jobs AS j WHERE j.ctid = seen.tid FOR NO KEY UPDATE SKIP LOCKED) AS l ON true
),
newest AS (
  SELECT h.*, k.tids, k.has_next
    FROM (SELECT array_agg(h.tid ORDER BY h.is_call, h.id) AS tids, bool_or(NOT h.is_call) AS has_next
            FROM held AS h GROUP BY h.next_key HAVING NOT bool_or(h.is_locked)) AS k
    JOIN held AS h ON h.tid = k.tids[cardinality(k.tids)]
),
merged AS MATERIALIZED (
  SELECT n.*, COALESCE(waiting.tid, n.tids[1]) AS job_tid,
         waiting.tid IS NOT NULL AS was_current, waiting.tid IS NOT NULL OR holder.tid IS NULL AS is_current,
         make_interval(secs => (n.meta #>> '{$debounce,delay}')::float8) AS delay,
         make_interval(secs => (n.meta #>> '{$debounce,max_delay}')::float8) AS max_delay
    FROM newest AS n
    LEFT JOIN LATERAL (SELECT j.tid FROM (SELECT n.current_key) AS u (key), LATERAL ({key_holder}) AS j) AS holder ON true
    LEFT JOIN LATERAL (
     SELECT CASE WHEN j.ctid = holder.tid THEN j.ctid END AS tid FROM belay_jobs AS j
      WHERE j.ctid = holder.tid AND NOT n.has_next AND j.state || '' IN ('ready', 'paused') AND {takes_calls}
        FOR NO KEY UPDATE SKIP LOCKED) AS waiting ON true
   WHERE (n.is_call OR holder.tid IS NULL)::int = 1
   LIMIT (SELECT NULL::int)
),
deleted AS (
  DELETE FROM belay_jobs AS j
   USING (SELECT unnest(array_remove(m.tids, m.job_tid)) FROM merged AS m LIMIT (SELECT NULL::int)) AS d (tid)
   WHERE j.ctid = d.tid
)
UPDATE belay_jobs AS j
   SET queue = m.queue, input = m.input, meta = m.meta - '$debounce', priority = m.priority,
       max_attempts = m.max_attempts, partition_key = m.partition_key,
       budget_usd_micros = m.budget_usd_micros, budget_tokens = m.budget_tokens,
       state = CASE WHEN m.is_current AND NOT m.was_current THEN 'ready' ELSE j.state END,
       unique_key = CASE WHEN m.is_current THEN m.current_key ELSE m.next_key END,
       unique_mode = 'incomplete',
       -- A current job that stays due keeps its place in the queue.
       ready_at = (SELECT CASE WHEN m.was_current AND due.at <= due.now THEN LEAST(j.ready_at, due.now)
                               ELSE GREATEST(due.at, due.now) END
                     FROM (SELECT GREATEST(m.ready_at, LEAST(now + m.delay, j.inserted_at + m.max_delay)), now
                             FROM (SELECT %(now)s::timestamptz) AS t (now)) AS due (at, now))
  FROM merged AS m
 WHERE j.ctid = m.job_tid
RETURNING j.queue, j.state = 'ready' AND j.ready_at <= %(now)s::timestamptz
