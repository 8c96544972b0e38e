-- read_clock
-- Return the server's time, so that a node can detect clock skew.
SELECT clock_timestamp()
