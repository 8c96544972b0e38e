-- ack_simple · contract §7 · belay_jobs primary key
-- The caller uses find_current_leases to distinguish locked rows from stale acks.
WITH {ack}
SELECT written.id FROM written
