-- The mark of the next priority that has one.
SELECT m.priority, m.ready_at, m.id FROM mark AS m
 WHERE m.queue = w.queue AND m.priority > walk.priority ORDER BY m.priority LIMIT 1
