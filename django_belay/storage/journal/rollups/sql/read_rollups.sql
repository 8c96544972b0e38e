SELECT r.resolution, r.start, r.queue, r.kind, r.counts
  FROM json_each(:periods) AS p CROSS JOIN rollups AS r
 WHERE r.resolution = json_extract(p.value, '$[0]') AND r.start = json_extract(p.value, '$[1]')
   AND (r.queue = :queue OR (:queue IS NULL AND r.queue <> ''))
   AND (r.kind = :kind OR (:kind IS NULL AND r.kind <> ''))
