-- claim · contract §6 · belay_x_jobs_ready_idx, belay_x_jobs_awaiting_idx
-- One additional row, without a job, lists the claimable queues.
WITH {claim}
SELECT j.*, s.queues FROM claimable AS s FULL JOIN claimed AS j ON false
