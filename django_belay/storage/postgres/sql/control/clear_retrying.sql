-- clear_retrying · belay_signals primary key
-- Keep cancelled jobs out of the records that queries for retrying jobs read.
DELETE FROM belay_signals AS s
 WHERE s.scope = '$retrying' AND s.name = ANY(ARRAY(SELECT unnest(%(ids)s::bigint[])::text))
