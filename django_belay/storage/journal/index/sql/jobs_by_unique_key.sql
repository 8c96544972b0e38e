SELECT * FROM belay_jobs WHERE unique_key = ? ORDER BY finished_at IS NULL DESC, id DESC
