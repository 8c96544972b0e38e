SELECT cron_name, max(cron_slot) FROM entries
WHERE cron_name IS NOT NULL AND cron_slot IS NOT NULL AND NOT is_pruned GROUP BY cron_name
