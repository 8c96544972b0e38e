SELECT * FROM belay_jobs WHERE workflow_id = ? ORDER BY id
