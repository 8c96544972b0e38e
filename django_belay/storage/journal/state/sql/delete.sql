DELETE FROM entries WHERE name = ? AND key = ?
