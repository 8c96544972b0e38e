INSERT INTO rollups (resolution, start, queue, kind, counts)
SELECT json_extract(n.value, '$[0]'), json_extract(n.value, '$[1]'), json_extract(n.value, '$[2]'),
       json_extract(n.value, '$[3]'), json_extract(n.value, '$[4]')
  FROM json_each(:rollups) AS n WHERE true
ON CONFLICT (resolution, start, queue, kind) DO UPDATE
   SET counts = json_patch(rollups.counts, (
         SELECT json_group_object(c.key, c.value + COALESCE(json_extract(rollups.counts, '$.' || c.key), 0))
           FROM json_each(excluded.counts) AS c))
