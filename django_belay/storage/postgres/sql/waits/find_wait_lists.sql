-- find_wait_lists · belay_signals primary key
SELECT j.id, (SELECT s.payload FROM belay_signals AS s WHERE s.scope = 'job:' || j.id AND s.name = '$waits')
  FROM unnest(%(ids)s::bigint[]) AS j(id)
