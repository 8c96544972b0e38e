-- restart_transaction
-- Discard the transaction's snapshot without giving its server connection back to the pooler.
ROLLBACK AND CHAIN
