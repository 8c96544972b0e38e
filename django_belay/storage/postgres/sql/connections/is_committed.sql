-- is_committed
SELECT txid_status(%(id)s::bigint) = 'committed'
