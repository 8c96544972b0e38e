-- Whether job j is at or after the floor, if there is one (see bookmark.py). The index of the keys checks this
-- itself, so it passes dead entries without reading their rows.
(%(floor_ready_at)s::timestamptz IS NULL
 OR (j.priority, j.ready_at, j.id) >= (%(floor_priority)s::int, %(floor_ready_at)s::timestamptz, %(floor_id)s::bigint))
