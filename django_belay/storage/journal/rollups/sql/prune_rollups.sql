DELETE FROM rollups WHERE rowid IN (
  SELECT r.rowid FROM json_each(:cutoffs) AS c CROSS JOIN rollups AS r
   WHERE r.resolution = json_extract(c.value, '$[0]') AND r.start < json_extract(c.value, '$[1]')
   LIMIT 20000)
