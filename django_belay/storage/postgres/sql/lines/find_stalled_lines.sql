-- find_stalled_lines · belay_x_jobs_line_idx, belay_x_jobs_key_idx, belay_jobs_unique_incomplete_idx
-- Return those of the lines that can advance, and the debounced ones that have a call to merge. See records.lines.
SELECT '$serial:' || k.key
  FROM unnest((SELECT %(serial_keys)s::text[])) AS k (key), LATERAL ({first_in_line}) AS head
 WHERE head.rank > 0 AND {awaits_cleanup} IS NULL
UNION ALL
SELECT k.next_key
  FROM unnest((SELECT %(next_keys)s::text[]), (SELECT %(current_keys)s::text[])) AS k (next_key, current_key)
 WHERE (SELECT true FROM ({held_calls}) AS call
         WHERE call.unique_mode IS NULL
            OR (SELECT j.id FROM (SELECT k.current_key) AS u (key), LATERAL ({key_holder}) AS j) IS NULL
         LIMIT 1)
