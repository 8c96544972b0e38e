-- Lock candidate r, unless another transaction has locked it or has changed it since it was read.
SELECT FROM belay_jobs AS j WHERE j.ctid = r.tid AND {is_due} FOR NO KEY UPDATE SKIP LOCKED
