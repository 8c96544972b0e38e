-- _links · belay_jobs primary key, belay_x_jobs_key_idx
-- The ID and state of each link of a job. The key of a job that never continued is not searched.
WITH given AS MATERIALIZED (
  SELECT {address} AS address, {first_id} AS first_id, {has_continued} OR {first_id} <> j.id AS has_links
    FROM belay_jobs AS j WHERE j.id = %(job_id)s::bigint
)
SELECT j.id, j.state FROM given JOIN belay_jobs AS j ON j.id = given.first_id AND {address} = given.address
UNION ALL
SELECT j.id, j.state FROM given JOIN belay_jobs AS j ON j.unique_key = given.address AND j.id > given.first_id
 WHERE given.has_links AND {first_id} = given.first_id
