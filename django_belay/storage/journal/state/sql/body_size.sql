SELECT length(body) FROM entries WHERE name = ? AND key = ?
