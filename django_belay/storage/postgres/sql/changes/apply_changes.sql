-- apply_changes · contract §7, §8.3, §8.6, §9.2 · belay_jobs primary key, belay_x_waiters
-- Write changes to jobs. See changes.encode_changes().
WITH {write_changes}
SELECT written.id, written.state, written.unique_key, written.serial_key, written.may_have_successor FROM written
