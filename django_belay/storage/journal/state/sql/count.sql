SELECT count(*) FROM entries WHERE name = ?
