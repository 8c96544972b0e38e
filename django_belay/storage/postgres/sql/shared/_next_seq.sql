-- _next_seq · contract §8.2 · belay_x_steps_seq_idx, belay_steps primary key
-- MAX(seq) + 1 for the steps of "job". Only a history that is too short for the index is scanned. The planner
-- expects one of average length there, so the second LIMIT lowers the estimate, which could trigger JIT.
COALESCE((SELECT s.seq FROM belay_steps AS s WHERE s.job_id = job.id AND s.seq > 32 ORDER BY s.seq DESC LIMIT 1),
         (SELECT MAX(s.seq) FROM (SELECT s.seq FROM belay_steps AS s WHERE s.job_id = job.id LIMIT (SELECT NULL::int)) AS s),
         0) + 1
