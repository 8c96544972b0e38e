SELECT 1 FROM entries WHERE workflow_id = ? AND is_pruned = 0 AND state IN ('failed', 'cancelled') LIMIT 1
