-- claim_partitioned · contract §6, partitioned · the indexes of claim_limited
-- Rank the first "width" due jobs after the marks, together with the jobs from find_passed, and claim those
-- whose keys have room. Whether a job is picked depends only on earlier jobs, so this gives the first jobs that
-- ranking the whole queue would. One additional row, without a job, gives:
-- - the number of index entries read, and the number of jobs that the rate limit admitted
-- - whether the scan ended before the queue did
-- - the last job that was examined in each priority, and the keys that have jobs left before those
-- - the first job that was examined
WITH {marks},
{admit},
{rank},
{busy},
{pick_ranked},
{lease},
{debit_picked},
{partitioned_result}
