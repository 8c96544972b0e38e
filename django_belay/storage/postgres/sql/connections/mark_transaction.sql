-- mark_transaction
-- Mark a job's transaction for find_pool_users. This lock blocks no reads or writes. Unlike a query, it takes
-- no snapshot, so the job can still set the transaction's isolation level.
LOCK belay_x_nodes IN ROW SHARE MODE
