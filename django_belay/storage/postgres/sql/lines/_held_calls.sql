-- The calls and the next job of key k, oldest first. Every merge leaves a dead index entry, which only an ordered
-- index scan marks as such. ANY keeps the sort key, and the one-row series makes a sort look costly.
SELECT j.ctid AS tid, j.id, j.state, j.unique_mode FROM belay_jobs AS j, generate_series(1, (SELECT 1))
 WHERE j.unique_key = ANY (ARRAY[k.next_key]) AND j.state || '' = 'held'
 ORDER BY j.unique_key, j.id
