-- server_stats · statistics views
-- Return vacuum statistics and the oldest open transaction, which can hold back vacuum. Ages use the server's
-- clock, as the timestamps do. A role without pg_read_all_stats sees only its own transactions.
SELECT s.n_live_tup, s.n_dead_tup,
       extract(epoch FROM clock_timestamp() - greatest(s.last_vacuum, s.last_autovacuum))::float8,
       a.age_s, a.pid, a.application_name
  FROM (SELECT t.n_live_tup, t.n_dead_tup, t.last_vacuum, t.last_autovacuum
          FROM pg_catalog.pg_stat_user_tables AS t WHERE t.relid = 'belay_jobs'::regclass) AS s
  LEFT JOIN LATERAL (
    SELECT extract(epoch FROM clock_timestamp() - o.xact_start)::float8 AS age_s, o.pid, o.application_name
      FROM pg_catalog.pg_stat_activity AS o
     WHERE o.datname = current_database() AND o.backend_type = 'client backend'
       AND o.pid <> pg_backend_pid() AND o.xact_start IS NOT NULL
     ORDER BY o.xact_start LIMIT 1) AS a ON true
