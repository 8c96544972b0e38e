SELECT state, count(*) FROM entries WHERE name = 'jobs' GROUP BY state
