INSERT OR REPLACE INTO entries (name, key, at, state, queue, revision, body, crc) VALUES (?, ?, ?, ?, ?, ?, ?, ?)
