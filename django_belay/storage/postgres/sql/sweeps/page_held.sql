-- page_held · belay_x_jobs_list_idx
-- Return the next held jobs, whether they have dependencies, and their unique keys and serial keys. See sweeps.py.
SELECT j.queue COLLATE "C", j.kind COLLATE "C", j.id, cardinality(j.wf_deps) > 0, j.unique_key, j.meta ->> '$serial'
  FROM belay_jobs AS j, generate_series(1, (SELECT 1))
 WHERE j.state <> 'running' AND j.state COLLATE "C" <= 'held'
   AND (j.state COLLATE "C", j.queue COLLATE "C", j.kind COLLATE "C", j.id)
       > ('held', (SELECT %(queue)s::text), (SELECT %(kind)s::text), (SELECT %(id)s::bigint))
 ORDER BY j.state COLLATE "C", 1, 2, 3
 LIMIT (SELECT %(limit)s::int)
