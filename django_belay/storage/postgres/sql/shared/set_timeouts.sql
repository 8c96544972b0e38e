-- set_timeouts · no table
-- Limit the waits of the transaction's later statements. A statement locks its tables before it can set a timeout.
SELECT WHERE {set_timeouts}
