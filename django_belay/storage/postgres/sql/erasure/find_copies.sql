-- find_copies · belay_x_jobs_key_idx
-- Return the jobs whose unique key is a prefix, one of the IDs, a colon and any text.
SELECT {job}
  FROM unnest((SELECT %(prefixes)s::text[])) AS p (prefix), unnest((SELECT %(ids)s::bigint[])) AS s (id),
       LATERAL (SELECT * FROM belay_jobs AS j WHERE {is_copy} OFFSET 0) AS j
