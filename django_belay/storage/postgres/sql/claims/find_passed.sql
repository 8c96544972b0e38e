-- find_passed · contract §6, partitioned · belay_x_jobs_part_*, belay_x_jobs_awaiting_idx
-- unprepared
-- Find the first due jobs of the keys that the marks have passed, and leave them in a setting of the
-- transaction for claim_partitioned. It cannot use the index of the keys itself, because its plan is generic.
-- Keys with the same hash share these candidates. That can delay a job but never exceeds a limit.
WITH sought AS (SELECT unnest(%(passed)s::text[]) AS key)
SELECT FROM {set_passed}
