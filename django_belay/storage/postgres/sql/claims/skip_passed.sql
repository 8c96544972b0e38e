-- skip_passed · belay_x_jobs_part_*, belay_x_jobs_awaiting_idx
-- unprepared
-- For each priority, return the position of the first job whose key is not in "passed", or else the present,
-- the number of keys, and the passed keys. It reads one row per key and priority, whatever the key's backlog.
-- Return nothing if the index does not exist.
WITH RECURSIVE {key_heads},
passed AS (SELECT unnest(%(passed)s::text[]) AS key),
{first_unpassed}
