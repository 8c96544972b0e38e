-- signal_parents · contract §8.1, §8.4 · belay_signals primary key, belay_jobs primary key
-- Store a $children signal in each scope, and wake those of the given jobs that wait for one. The caller holds
-- the locks of the scopes and of the jobs.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan. The || avoids the indexes of waiting jobs.
WITH written AS (
  INSERT INTO belay_signals AS s (scope, name, payload, inserted_at)
  SELECT sent.scope, '$children', '{}', %(now)s::timestamptz
    FROM unnest((SELECT %(scopes)s::text[])) AS sent(scope) ORDER BY sent.scope
  ON CONFLICT (scope, name) DO UPDATE
     SET payload = EXCLUDED.payload,
         inserted_at = {signal_timestamp}
)
UPDATE belay_jobs AS w
   SET state = 'ready', ready_at = %(now)s::timestamptz, await_scope = NULL, await_name = NULL
 WHERE w.id = ANY((SELECT %(ids)s::bigint[])::bigint[]) AND w.state || '' = 'awaiting'
   AND (w.await_name || '' = '$children' OR w.await_name || '' = '$any' AND {wait_list} ? '$children')
