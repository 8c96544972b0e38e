-- The number of running jobs of each partition key.
busy AS MATERIALIZED (
  SELECT jsonb_object_agg(k.key, k.jobs) AS keys
    FROM (SELECT (SELECT {key} FROM belay_jobs AS j WHERE j.ctid = r.tid) AS key, count(*) AS jobs
            FROM running AS r GROUP BY 1) AS k
)
