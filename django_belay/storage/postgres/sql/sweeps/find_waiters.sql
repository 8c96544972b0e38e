-- find_waiters · belay_jobs_await_wake_idx, belay_x_jobs_open_members_idx, belay_signals primary key
-- The scopes are in their public form.
-- Return the IDs of the jobs that may be waiting for the signals: those parked on a signal's scope, the members of
-- its workflow, and its subscribers. The conditions are written as in _waiters, to use the same indexes.
SELECT waiter.id
  FROM unnest((SELECT %(scopes)s::text[]), (SELECT %(names)s::text[])) AS sent (scope, name), LATERAL (
       (SELECT w.id FROM belay_jobs AS w, generate_series(1, (SELECT 1))
         WHERE w.state = 'awaiting' AND w.await_name || '' = sent.name AND w.await_scope = ANY(ARRAY[sent.scope])
         ORDER BY w.await_scope OFFSET 0)
       UNION ALL
       (SELECT w.id FROM belay_jobs AS w
         WHERE w.state IN ('ready', 'running', 'awaiting', 'held', 'paused') AND w.state || '' = 'awaiting'
           AND w.workflow_id = CASE WHEN starts_with(sent.scope, 'wf:') THEN substr(sent.scope, 4) END
           AND w.await_name || '' IN (sent.name, '$any') OFFSET 0)
       UNION ALL
       (SELECT {subscriber} FROM belay_signals AS s
         WHERE s.scope = '$waiters:' || sent.scope || ':' || sent.name OFFSET 0)) AS waiter
 WHERE waiter.id IS NOT NULL
