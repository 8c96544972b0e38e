-- claim · contract §6 · belay_x_jobs_ready_idx, belay_x_jobs_awaiting_idx
WITH {claim}
SELECT {job}, l.queues
  FROM claimable AS l
  LEFT JOIN (claimed AS j JOIN picked AS p ON p.id = j.id) ON true
 ORDER BY p.n, p.priority, p.ready_at NULLS FIRST, p.id
