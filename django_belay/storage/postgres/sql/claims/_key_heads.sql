-- The first ready job of each key and priority, if the index of the keys exists. This is a loose index scan.
head AS (
  (SELECT hashtextextended({key}, 0) AS hash, j.priority, j.ready_at, j.id, {key} AS key FROM belay_jobs AS j
    WHERE j.state = 'ready' AND j.queue = %(queue)s::text AND {above_floor}
      AND {has_key_index}
    ORDER BY 1, j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1)
  UNION ALL
  SELECT f.* FROM head CROSS JOIN LATERAL (
    SELECT hashtextextended({key}, 0), j.priority, j.ready_at, j.id, {key} FROM belay_jobs AS j
     WHERE j.state = 'ready' AND j.queue = %(queue)s::text AND {above_floor}
       AND (hashtextextended({key}, 0), j.priority) > (head.hash, head.priority)
     ORDER BY 1, j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1) AS f
)
