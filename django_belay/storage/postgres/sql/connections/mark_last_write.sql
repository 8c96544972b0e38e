-- mark_last_write
-- Keep the number of a write that drain() made in a job's transaction. A rollback reverts the setting.
SELECT set_config('belay.last_write', %(number)s::text, true)
