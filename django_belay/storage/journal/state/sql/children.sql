SELECT key FROM entries WHERE parent_id = ? AND is_pruned = ?
