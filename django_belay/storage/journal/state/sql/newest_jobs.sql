SELECT key, state, is_pruned FROM entries WHERE name = 'jobs' AND key < ?1
UNION ALL
SELECT key, state, is_pruned FROM entries WHERE name = 'extended' AND key < ?1
ORDER BY key DESC LIMIT ?2
