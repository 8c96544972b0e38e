-- apply_changes_with_logs · contract §7 · the indexes of apply_changes, belay_signals primary key
-- Like apply_changes for simple acks, and also store the log of each job that it finishes.
WITH {write_changes},
logged AS (
  INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
  SELECT 'job:' || written.id, '$log', written.log, written.finished_at FROM written WHERE written.log IS NOT NULL
  ON CONFLICT (scope, name) DO UPDATE SET payload = EXCLUDED.payload, inserted_at = {signal_timestamp}
)
SELECT written.id, written.state, written.unique_key, written.serial_key, written.may_have_successor FROM written
