-- find_turn_holder · belay_jobs primary key, belay_x_jobs_line_idx, belay_x_jobs_line_aborted_idx
SELECT COALESCE({awaits_cleanup}, head.id)
  FROM (SELECT j.meta ->> '$serial' FROM belay_jobs AS j WHERE j.id = %(job_id)s::bigint) AS k (key)
 CROSS JOIN LATERAL ({first_in_line}) AS head
