SELECT key, revision FROM entries WHERE name = 'jobs' AND key >= ? AND state = 'succeeded' ORDER BY key LIMIT ?
