-- has_message · belay_signals primary key
SELECT true FROM belay_signals AS s
 WHERE s.scope = '$inbox' AND s.name > %(prefix)s::text AND s.name < %(prefix)s::text || 'z'
   AND split_part(s.name, ':', 3) = %(message_id)s::text
 ORDER BY s.name LIMIT 1
