-- The rows of a claim from a fair queue. The marks stop before the first job that is waiting for its turn.
reached AS MATERIALIZED (
  SELECT LEAST((TABLE horizon),
               CASE WHEN (SELECT count(*) FROM picked) = (SELECT take FROM wanted) THEN min(t.position) - 1 END) AS position
    FROM turn AS t WHERE t.id <> ALL (ARRAY (SELECT p.id FROM picked AS p))
),
{scan_summary}
SELECT j.*, s.*
  FROM (SELECT summary.*,
               (SELECT json_agg(ARRAY[t.id, t.priority, t.hash] ORDER BY t.number)::text FROM turn AS t) AS turns,
               ARRAY (SELECT c.id FROM candidate AS c) AS candidates, front.*
          FROM summary LEFT JOIN front ON true) AS s
  FULL JOIN claimed AS j ON false
