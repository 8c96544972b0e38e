-- restore_job_ids · belay_jobs primary key
-- Give jobs that this transaction has inserted the IDs that they had in a transaction that rolled back.
UPDATE belay_jobs AS j
   SET id = g.old_id
  FROM unnest(%(old_ids)s::bigint[], %(new_ids)s::bigint[]) AS g (old_id, new_id)
 WHERE j.id = g.new_id
