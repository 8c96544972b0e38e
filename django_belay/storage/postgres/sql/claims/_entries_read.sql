-- The number of entries, live or dead, that this session has recently read from the indexes that claims scan.
COALESCE(pg_stat_get_xact_tuples_returned(to_regclass('belay_x_jobs_ready_idx'))
         + pg_stat_get_xact_tuples_returned(to_regclass('belay_x_jobs_awaiting_idx')), 0)
