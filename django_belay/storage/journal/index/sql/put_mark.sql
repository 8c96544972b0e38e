INSERT OR REPLACE INTO belay_index (id, format, store, generation, through, cursor, checksum)
VALUES (1, ?, ?, ?, ?, ?, ?)
