-- Without the hint, SQLite reads and sorts all signals for each page.
SELECT at, key FROM entries INDEXED BY signals_by_time
WHERE name = 'signals' AND at <= ? AND (at, key) > (?, ?) ORDER BY at, key LIMIT ?
