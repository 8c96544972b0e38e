-- _cleared_scopes · belay_jobs primary key
-- The given scope and, for that of a continuation, the scope of its first link. Another SDK's signal may be there,
-- which the sweeper would otherwise deliver after it was cleared. A tenant also clears the public signal that it reads.
ARRAY[%(scope)s::text, {public_scope},
      (SELECT 'job:' || {first_id} FROM belay_jobs AS j
        WHERE j.id = (SELECT CASE WHEN %(scope)s::text ~ '^job:[1-9][0-9]{0,17}$' AND NOT %(name)s::text ^@ '$'
                                  THEN substr(%(scope)s::text, 5)::bigint END))]
