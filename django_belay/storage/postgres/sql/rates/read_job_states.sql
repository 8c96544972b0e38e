-- read_job_states · belay_jobs primary key
SELECT j.state, j.ready_at, j.leased_by, COALESCE(j.queue, ''), COALESCE(j.priority, 0)
  FROM unnest((SELECT %(ids)s::bigint[])) WITH ORDINALITY AS wanted (id, position)
  LEFT JOIN LATERAL (SELECT j.state, j.ready_at, j.leased_by, j.queue, j.priority FROM belay_jobs AS j
                      WHERE j.id = wanted.id LIMIT 1) AS j ON true
 ORDER BY wanted.position
