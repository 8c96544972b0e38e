-- server_stats · statistics views
-- Return vacuum statistics, the oldest open transaction and the holder of the oldest snapshot. Durations use the
-- server's clock, as the timestamps do. A role without pg_read_all_stats sees only the start of its own transactions,
-- but every role can read backend_xmin, backend_xid, the process ID and the application's name.
SELECT s.n_live_tup, s.n_dead_tup, s.vacuumed_s, a.age_s, a.pid, a.application_name,
       h.holder, h.name, h.pid, h.age, NULLIF(h.database, current_database())::text
  FROM ({table_stats}) AS s
  LEFT JOIN ({oldest_transaction}) AS a ON true
  LEFT JOIN LATERAL (
    SELECT c.holder, c.name, c.pid, c.age, c.database
      FROM (
        -- The process that serves a replica has no database. Vacuum ignores the snapshots of other vacuums, and
        -- autovacuum has no role. A transaction that has only just begun is not the reason for dead rows.
        -- A snapshot in another database has no effect here, but a transaction that has written there does.
        SELECT CASE WHEN o.datid IS NULL THEN 'replica' ELSE 'session' END AS holder, o.application_name AS name, o.pid,
               CASE WHEN o.datname <> current_database() THEN age(o.backend_xid)
                    ELSE greatest(age(o.backend_xmin), age(o.backend_xid)) END AS age,
               age(o.backend_xid) AS own_age, o.xact_start AS started_at, o.datname AS database
          FROM pg_catalog.pg_stat_activity AS o
         WHERE o.pid <> pg_backend_pid() AND o.usesysid IS NOT NULL
           AND o.pid NOT IN (SELECT v.pid FROM pg_catalog.pg_stat_progress_vacuum AS v)
           AND (o.xact_start IS NULL OR o.xact_start < clock_timestamp() - least(s.vacuumed_s, 1) * interval '1 second')
        UNION ALL
        -- catalog_xmin holds back only the system catalogs.
        SELECT 'slot', r.slot_name::text, r.active_pid, age(r.xmin), NULL, NULL, NULL FROM pg_catalog.pg_replication_slots AS r
        UNION ALL
        SELECT 'prepared', p.gid, NULL, age(p.transaction), age(p.transaction), p.prepared, p.database
          FROM pg_catalog.pg_prepared_xacts AS p) AS c
     WHERE c.age IS NOT NULL
     -- Every snapshot is as old as the server's oldest transaction that has written, so that transaction comes first.
     ORDER BY c.age DESC, c.own_age DESC NULLS LAST, c.started_at NULLS FIRST, c.pid LIMIT 1) AS h ON true
