SELECT * FROM belay_jobs WHERE id = ?
