SELECT key FROM entries WHERE unique_key = ? AND unique_mode = 'incomplete' AND key < ? AND NOT is_pruned
 ORDER BY key DESC LIMIT ?
