SELECT body, crc FROM entries WHERE name = ? AND key = ?
