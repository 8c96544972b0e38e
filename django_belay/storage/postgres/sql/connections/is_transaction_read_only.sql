-- is_transaction_read_only
-- Whether the open transaction rejects writes.
SELECT current_setting('transaction_read_only')::boolean
