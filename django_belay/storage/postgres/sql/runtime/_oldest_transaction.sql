-- The oldest open transaction of another client in this database. It also runs by itself.
SELECT extract(epoch FROM clock_timestamp() - o.xact_start)::float8 AS age_s, o.pid, o.application_name
  FROM pg_catalog.pg_stat_activity AS o
 WHERE o.datname = current_database() AND o.backend_type = 'client backend'
   AND o.pid <> pg_backend_pid() AND o.xact_start IS NOT NULL
 ORDER BY o.xact_start LIMIT 1
