-- set_budget · belay_jobs primary key
UPDATE belay_jobs AS j
   SET budget_usd_micros = COALESCE(%(usd_micros)s::bigint, j.budget_usd_micros),
       budget_tokens = COALESCE(%(tokens)s::bigint, j.budget_tokens)
 WHERE j.id = %(job_id)s::bigint
