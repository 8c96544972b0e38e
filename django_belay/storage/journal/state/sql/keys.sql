SELECT key FROM entries WHERE name = ? AND key >= ? AND key < ? ORDER BY key LIMIT ?
