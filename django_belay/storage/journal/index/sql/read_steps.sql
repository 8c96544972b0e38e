SELECT * FROM belay_steps WHERE job_id = ? ORDER BY seq
