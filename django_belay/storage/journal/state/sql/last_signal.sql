SELECT key FROM entries WHERE name = 'signals' AND key >= ? AND key < ? ORDER BY key DESC LIMIT 1
