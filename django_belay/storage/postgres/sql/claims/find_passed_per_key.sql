-- find_passed_per_key · the indexes of find_passed, belay_rate primary key
-- unprepared
-- Like find_passed, but return the keys that are at their rate limit instead of looking for their jobs.
WITH {share},
passed AS MATERIALIZED (SELECT k.key, {rate_room} AS room FROM unnest(%(passed)s::text[]) AS k (key)),
sought AS (SELECT p.key FROM passed AS p WHERE p.room > 0)
SELECT ARRAY (SELECT p.key FROM passed AS p WHERE p.room < 1) FROM {set_passed}
