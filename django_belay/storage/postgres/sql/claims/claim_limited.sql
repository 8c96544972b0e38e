-- claim_limited · contract §6 · the indexes of claim, belay_jobs_lease_idx, belay_rate primary key
-- Claim from a queue with global concurrency or a rate limit. One additional row, without a job, gives the
-- number of index entries read and the number of jobs that the limits admitted.
WITH {marks},
{admit},
{pick},
{lease},
charged AS (SELECT '' AS key FROM picked),
{debit_charged},
summary AS MATERIALIZED (
  SELECT {entries_read} - origin.entries AS entries, w.take
    FROM origin, wanted AS w, (SELECT count(*) FROM picked) AS after_picking
)
SELECT j.*, s.* FROM summary AS s FULL JOIN claimed AS j ON false
