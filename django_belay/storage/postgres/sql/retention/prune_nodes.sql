-- prune_nodes · sequential scan (one row per worker process)
DELETE FROM belay_x_nodes AS n
 WHERE n.beat_at < %(older_than)s::timestamptz
RETURNING n.incarnation
