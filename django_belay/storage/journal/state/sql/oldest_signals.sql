SELECT at, key FROM entries WHERE name = 'signals' AND at <= ? AND (at, key) > (?, ?) ORDER BY at, key LIMIT ?
