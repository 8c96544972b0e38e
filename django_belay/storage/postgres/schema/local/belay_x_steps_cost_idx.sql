-- Used to report recent spending. It is cheap to maintain, because it covers only steps that have a cost and
-- their indexed columns never change.
CREATE INDEX belay_x_steps_cost_idx
  ON belay_steps (inserted_at) INCLUDE (usd_micros, tokens) WHERE usd_micros <> 0 OR tokens <> 0
