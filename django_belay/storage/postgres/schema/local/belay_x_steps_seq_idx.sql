-- Finds the last step of a long history. Short histories have no entries, so they do not pay to maintain it.
CREATE INDEX belay_x_steps_seq_idx
  ON belay_steps (job_id, seq) WHERE seq > 32
