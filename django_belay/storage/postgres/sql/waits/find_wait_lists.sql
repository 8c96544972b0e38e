-- find_wait_lists · belay_signals and belay_jobs primary keys
SELECT j.id, (SELECT s.payload FROM belay_signals AS s WHERE s.scope = 'job:' || j.id AND s.name = '$waits'),
       (SELECT w.meta ->> '$schema' FROM belay_jobs AS w WHERE w.id = j.id)
  FROM unnest(%(ids)s::bigint[]) AS j(id)
