INSERT OR REPLACE INTO belay_index (id, format, store, generation, through, cursor) VALUES (1, ?, ?, ?, ?, ?)
