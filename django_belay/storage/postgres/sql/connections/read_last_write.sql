-- read_last_write
-- The highest number given to mark_last_write that has not been rolled back.
SELECT coalesce(nullif(current_setting('belay.last_write', true), ''), '0')::bigint
