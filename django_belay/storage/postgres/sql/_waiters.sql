-- The jobs waiting for a signal: those parked on its scope, the job of a job:<id> scope, and the members of a
-- wf:<id> scope.
ARRAY(
       SELECT w.id FROM belay_jobs AS w
        WHERE w.state = 'awaiting' AND w.await_name || '' = %(name)s::text AND w.await_scope = %(scope)s::text
       UNION
       SELECT w.id FROM belay_jobs AS w
        WHERE w.state = 'awaiting' AND w.await_name = %(name)s::text AND w.id = %(job_id)s::bigint
       UNION
       SELECT w.id FROM belay_jobs AS w
        WHERE w.state = 'awaiting' AND w.await_name = %(name)s::text
          AND w.workflow_id = %(workflow_id)s::text)
