UPDATE entries SET is_pruned = 1 WHERE rowid = ?
