-- find_lifted_read_only
-- Return a row if this session is read-only because of a database or role setting that has been changed
-- since. Unlike the configuration file, those settings apply only to new sessions.
SELECT FROM pg_settings AS s
 WHERE s.name = 'default_transaction_read_only' AND s.source IN ('global', 'database', 'user', 'database user')
   AND (SELECT item ~* '=(on|t|y|1)'
          FROM pg_db_role_setting AS d, unnest(d.setconfig) AS item
         WHERE split_part(item, '=', 1) = s.name
           AND d.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
           AND d.setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
         ORDER BY d.setrole DESC, d.setdatabase DESC LIMIT 1) IS NOT TRUE
