-- The flags that a rate limit can have, and the names of their rows in belay_x_queues for queue q.name.
(VALUES ('strict', '$strict:' || q.name), ('per_key', '$per_key:' || q.name)) AS f (flag, name)
