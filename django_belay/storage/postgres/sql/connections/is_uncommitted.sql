-- is_uncommitted · belay_jobs primary key
-- Return whether the current transaction or one of its savepoints wrote the visible version of the row. In
-- that case xmin is no older than the current transaction ID and is still in progress.
SELECT CASE WHEN age(j.xmin) <= 0
            THEN txid_status(txid_current_if_assigned() - age(j.xmin)) = 'in progress'
            ELSE false
       END
  FROM belay_jobs AS j
 WHERE j.id = %(id)s::bigint AND txid_current_if_assigned() IS NOT NULL
