-- find_rollups
-- Return null if the table is missing, and otherwise whether this role may read it.
SELECT has_table_privilege(to_regclass('belay_x_rollups'), 'SELECT')
