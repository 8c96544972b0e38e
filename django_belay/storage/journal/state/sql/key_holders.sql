SELECT key FROM entries WHERE unique_key = ? AND unique_mode IN ('window', 'always') AND NOT is_pruned
