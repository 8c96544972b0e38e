SELECT count(*) FROM belay_jobs
