-- read_transaction_id
SELECT txid_current()
