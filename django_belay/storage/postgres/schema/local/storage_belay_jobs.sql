-- Dead index entries slow down claims, so vacuum often and without delays. The fill factor leaves room for
-- HOT updates of unindexed columns, such as spend and cancel_requested.
ALTER TABLE belay_jobs SET (
  autovacuum_vacuum_scale_factor = 0.01,
  autovacuum_vacuum_threshold = 1000,
  autovacuum_vacuum_cost_delay = 0,
  autovacuum_analyze_scale_factor = 0.02,
  autovacuum_analyze_threshold = 1000,
  fillfactor = 90
)
