-- Delete the subscriptions to a signal that is being delivered. A frozen job still needs its own.
DELETE FROM belay_signals AS s
   WHERE s.scope = '$waiters:' || %(scope)s::text || ':' || %(name)s::text
     AND (SELECT w.state FROM belay_jobs AS w WHERE w.id = {subscriber}) IS DISTINCT FROM 'paused'
