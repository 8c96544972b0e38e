-- merge_calls · belay_x_jobs_key_idx, belay_jobs_unique_incomplete_idx, belay_jobs primary key
-- Merge the calls of each debounce key into its waiting job, and release that job if the key has no current
-- one. See contract.debounce. The caller holds the keys' advisory locks.
-- No row lock is waited for. A key with a locked call is left to the sweeper, so that calls keep their order.
-- A locked current job counts as started, because it is probably being claimed.
WITH held AS MATERIALIZED (
  SELECT k.current_key, k.next_key, l.*
    FROM unnest((SELECT %(current_keys)s::text[]), (SELECT %(next_keys)s::text[])) AS k (current_key, next_key)
   CROSS JOIN LATERAL (
     SELECT j.id FROM belay_jobs AS j WHERE j.unique_key = k.next_key AND j.state || '' = 'held' OFFSET 0) AS seen
    LEFT JOIN LATERAL (
     SELECT j.id, j.unique_mode IS NULL AS is_call, j.queue, j.input, j.meta, j.priority, j.max_attempts,
            j.partition_key, j.budget_usd_micros, j.budget_tokens, j.ready_at
       FROM belay_jobs AS j WHERE j.id = seen.id AND j.state || '' = 'held'
        FOR NO KEY UPDATE SKIP LOCKED) AS l ON true
),
newest AS (
  SELECT DISTINCT ON (h.next_key) h.*,
         min(h.id) FILTER (WHERE NOT h.is_call) OVER same_key AS next_id,
         min(h.id) OVER same_key AS first_id,
         bool_or(h.id IS NULL) OVER same_key AS is_locked
    FROM held AS h
  WINDOW same_key AS (PARTITION BY h.next_key)
   ORDER BY h.next_key, h.is_call DESC, h.id DESC
),
merged AS MATERIALIZED (
  SELECT n.*, COALESCE(n.next_id, waiting.id, n.first_id) AS job_id,
         waiting.id IS NOT NULL AS was_current, waiting.id IS NOT NULL OR holder.id IS NULL AS is_current,
         make_interval(secs => (n.meta #>> '{$debounce,delay}')::float8) AS delay,
         make_interval(secs => (n.meta #>> '{$debounce,max_delay}')::float8) AS max_delay
    FROM newest AS n
    LEFT JOIN LATERAL (
     SELECT j.id FROM belay_jobs AS j
      WHERE j.unique_key = n.current_key AND j.unique_mode = 'incomplete'
        AND j.state IN ('ready', 'running', 'awaiting', 'held', 'paused') LIMIT 1) AS holder ON true
    LEFT JOIN LATERAL (
     SELECT j.id FROM belay_jobs AS j
      WHERE j.id = holder.id AND n.next_id IS NULL
        AND j.state || '' IN ('ready', 'paused') AND j.started_at IS NULL AND NOT j.meta ? '$first_job'
        FOR NO KEY UPDATE SKIP LOCKED) AS waiting ON true
   WHERE NOT n.is_locked AND (n.is_call OR holder.id IS NULL)
),
deleted AS (
  DELETE FROM belay_jobs AS j
   WHERE j.id = ANY (ARRAY (SELECT h.id FROM held AS h JOIN merged AS m USING (next_key) WHERE h.id <> m.job_id))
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
 WHERE j.id = m.job_id AND j.id = ANY (ARRAY (SELECT job_id FROM merged))
RETURNING j.queue, j.state = 'ready' AND j.ready_at <= %(now)s::timestamptz
