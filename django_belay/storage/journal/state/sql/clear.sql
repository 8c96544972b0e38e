DELETE FROM entries WHERE name = ?
