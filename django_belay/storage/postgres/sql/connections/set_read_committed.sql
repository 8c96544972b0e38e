-- set_read_committed
-- This starts every transaction that the storage backend opens on a Django connection. The database may
-- default to REPEATABLE READ, under which a signal delivery can miss a job that has just parked.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED
