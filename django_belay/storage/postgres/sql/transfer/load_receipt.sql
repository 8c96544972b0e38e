-- load_receipt · belay_x_queues primary key
-- Return a job that an earlier import recorded, and record one of these jobs in a row that pauses nothing and
-- outlives the job. An unfinished job is preferred, because a later export of the same source still contains it.
WITH given AS (
  SELECT g.*, '$imported:' || g.id || ':' || floor(extract(epoch FROM g.inserted_at)) AS name
    FROM json_to_recordset(%(rows)s::json) AS g (id bigint, inserted_at timestamptz, finished_at timestamptz)
),
recorded AS (
  INSERT INTO belay_x_queues (name, updated_at)
  SELECT g.name, g.inserted_at FROM given AS g ORDER BY g.finished_at DESC NULLS FIRST LIMIT 1
  ON CONFLICT DO NOTHING
)
SELECT g.id FROM given AS g JOIN belay_x_queues AS x ON x.name = g.name LIMIT 1
