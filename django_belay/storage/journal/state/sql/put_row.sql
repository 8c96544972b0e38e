INSERT OR REPLACE INTO entries (name, key, at, body, crc) VALUES (?, ?, ?, ?, ?)
