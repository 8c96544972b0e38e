-- find_erased · belay_jobs primary key
SELECT j.id FROM belay_jobs AS j
 WHERE j.id = ANY((SELECT %(ids)s::bigint[])::bigint[]) AND j.input = '{"$erased": true}'
