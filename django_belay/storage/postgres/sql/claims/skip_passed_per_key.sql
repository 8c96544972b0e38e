-- skip_passed_per_key · the indexes of skip_passed, belay_rate primary key
-- unprepared
-- Like skip_passed, but also pass every key that is at its rate limit. There may be thousands of them.
WITH RECURSIVE {key_heads},
{share},
passed AS (SELECT unnest(%(passed)s::text[]) AS key UNION SELECT k.key FROM head AS k WHERE {rate_room} < 1),
{first_unpassed}
