-- delete_queue · contract §3 · primary keys
-- Returns a row if the queue had options or a pause. The row left behind by a resume does not count.
WITH own AS (DELETE FROM belay_x_queues AS x WHERE x.name = %(name)s::text RETURNING x.name, x.paused),
     flags AS (DELETE FROM belay_x_queues AS x USING (SELECT %(name)s::text AS name) AS q, LATERAL {flag_rows}
                WHERE x.name = f.name),
     pauses AS (DELETE FROM belay_x_queue_pauses AS p WHERE p.name = %(name)s::text RETURNING p.name),
     row AS (DELETE FROM belay_queues AS q WHERE q.name = %(name)s::text RETURNING q.name)
SELECT name FROM own WHERE own.paused UNION SELECT name FROM pauses UNION SELECT name FROM row
