SELECT queue, count(*) FROM entries WHERE is_pruned = 0 AND state = 'failed' GROUP BY queue
