SELECT unique_key FROM entries WHERE unique_mode IN ('window', 'always') GROUP BY unique_key HAVING count(*) > 1
