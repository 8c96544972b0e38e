-- The jobs waiting for a signal: those parked on its scope, the job of a job:<id> scope, the members of a
-- wf:<id> scope, and the subscribers. As in lock_rows, the conditions avoid full scans of the indexes of waiting jobs.
-- A tenant's signal is for those that wait on the public form of its scope and have its schema.
ARRAY(
       (SELECT w.id FROM belay_jobs AS w, generate_series(1, (SELECT 1))
         WHERE w.state = 'awaiting' AND w.await_name || '' = %(name)s::text
           AND w.await_scope = ANY(ARRAY[(SELECT {public_scope})])
           AND {is_addressee}
         ORDER BY w.await_scope OFFSET 0)
       UNION
       SELECT w.id FROM belay_jobs AS w
        WHERE w.state || '' = 'awaiting' AND w.id = %(job_id)s::bigint
          AND (w.await_name = %(name)s::text OR w.await_name || '' = '$any' AND {wait_list} ? %(name)s::text)
       UNION
       SELECT w.id FROM belay_jobs AS w
        WHERE w.state IN ('ready', 'running', 'awaiting', 'held', 'paused') AND w.state || '' = 'awaiting'
          AND w.workflow_id = %(workflow_id)s::text
          AND (w.await_name = %(name)s::text OR w.await_name || '' = '$any' AND {wait_list} ? %(name)s::text)
       UNION
       SELECT (SELECT w.id FROM belay_jobs AS w WHERE w.id = {subscriber} AND w.await_name || '' = '$any' AND {is_addressee})
         FROM belay_signals AS s WHERE s.scope = '$waiters:' || (SELECT {public_scope}) || ':' || %(name)s::text)
