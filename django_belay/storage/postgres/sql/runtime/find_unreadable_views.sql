-- find_unreadable_views · statistics views
-- Return the views of server_stats that the role may not read. A view calls its function with the reader's
-- privileges. Trying a view instead would abort the caller's transaction.
SELECT v.name
  FROM (VALUES ('pg_stat_user_tables', 'pg_stat_get_live_tuples'),
               ('pg_stat_activity', 'pg_stat_get_activity'),
               ('pg_stat_progress_vacuum', 'pg_stat_get_progress_info'),
               ('pg_replication_slots', 'pg_get_replication_slots'),
               ('pg_prepared_xacts', 'pg_prepared_xact')) AS v (name, source)
 WHERE NOT (has_table_privilege(to_regclass('pg_catalog.' || v.name), 'SELECT')
            AND has_function_privilege(to_regproc('pg_catalog.' || v.source), 'EXECUTE'))
