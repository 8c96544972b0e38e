-- send_notifications · contract §9.2 · belay_x_waiters
-- Send the queue notifications, and a notification for each finished job that a client is waiting for.
SELECT count(pg_notify({channel}, h.payload))
  FROM (
    SELECT unnest(%(pokes)s::text[]) AS payload
    UNION
    SELECT '{"t":"r","id":' || w.job_id || '}' FROM belay_x_waiters AS w
     WHERE w.job_id = ANY(%(ended)s::bigint[])
  ) AS h
