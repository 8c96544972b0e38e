SELECT count(*) FROM entries WHERE is_pruned = 1 AND state IS NOT NULL
