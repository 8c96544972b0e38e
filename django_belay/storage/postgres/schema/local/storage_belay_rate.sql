-- Every rate-limited claim updates its bucket's row, so remove dead row versions early.
ALTER TABLE belay_rate SET (
  autovacuum_vacuum_scale_factor = 0,
  autovacuum_vacuum_threshold = 500,
  fillfactor = 50
)
