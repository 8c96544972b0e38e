-- page_inboxes · belay_signals primary key
-- Return the prefixes of the next addresses that have unread messages. See sweeps.py.
-- The recursion reads one message per address, however many are queued.
WITH RECURSIVE inboxes (prefix, number) AS (
  SELECT (SELECT %(prefix)s::text), 0
  UNION ALL
  SELECT left(later.name, 33), inboxes.number + 1 FROM inboxes, LATERAL (
    SELECT s.name FROM belay_signals AS s
     WHERE s.scope = '$inbox' AND s.name > CASE WHEN inboxes.prefix = '' THEN '' ELSE inboxes.prefix || 'z' END
     ORDER BY s.name LIMIT 1) AS later
   WHERE inboxes.number < (SELECT %(limit)s::int)
)
SELECT inboxes.prefix FROM inboxes WHERE inboxes.number > 0 ORDER BY inboxes.number
