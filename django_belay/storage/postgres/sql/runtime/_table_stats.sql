-- The estimated live and dead rows of belay_jobs, and the seconds since its last vacuum. It also runs by itself.
SELECT t.n_live_tup, t.n_dead_tup,
       extract(epoch FROM clock_timestamp() - greatest(t.last_vacuum, t.last_autovacuum))::float8 AS vacuumed_s
  FROM pg_catalog.pg_stat_user_tables AS t WHERE t.relid = 'belay_jobs'::regclass
