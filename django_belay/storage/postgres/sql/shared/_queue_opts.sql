-- The options in row q of belay_queues, with the "rate_flags" that put_queue stored along with them.
COALESCE(q.opts || (SELECT jsonb_build_object('rate_flags', jsonb_agg(f.flag ORDER BY f.flag DESC))
                      FROM {flag_rows} JOIN belay_x_queues AS x ON x.name = f.name AND x.updated_at = q.updated_at
                    HAVING count(*) > 0), q.opts)
