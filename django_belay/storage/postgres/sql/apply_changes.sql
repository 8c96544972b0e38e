-- apply_changes · contract §7, §8.3, §8.6 · belay_jobs primary key
-- Return the jobs that were written. find_current_leases distinguishes locked rows from stale acks.
WITH {ack}
SELECT written.id, written.state FROM written
