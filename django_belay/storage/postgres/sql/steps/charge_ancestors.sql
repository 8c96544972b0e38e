-- charge_ancestors · belay_jobs primary key
-- Charge a step's cost to the jobs that share their budgets with its job. Ancestors have lower IDs, so
-- running this before put_step locks all rows in ID order.
UPDATE belay_jobs AS j
   SET spent_usd_micros = j.spent_usd_micros + %(usd_micros)s::bigint,
       spent_tokens = j.spent_tokens + %(tokens)s::bigint
 WHERE EXISTS (SELECT FROM belay_jobs AS c WHERE c.id = %(job_id)s::bigint) AND {same_job}
   AND j.id = ANY (ARRAY (
         SELECT a.id FROM belay_jobs AS a
          WHERE a.id = ANY ((SELECT %(ids)s::bigint[])::bigint[])
          ORDER BY a.id FOR NO KEY UPDATE))
