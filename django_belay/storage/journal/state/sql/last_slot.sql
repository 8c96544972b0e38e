SELECT max(cron_slot) FROM entries WHERE cron_name = ? AND is_pruned = 0 AND cron_slot IS NOT NULL
