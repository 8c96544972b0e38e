SELECT * FROM belay_events WHERE job_id = ? AND seq > ? ORDER BY seq LIMIT ?
