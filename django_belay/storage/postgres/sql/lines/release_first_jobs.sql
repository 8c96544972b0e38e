-- release_first_jobs · belay_x_jobs_line_idx, belay_x_jobs_line_aborted_idx
-- Make the first job of each serial line ready, unless a job has the turn. The caller holds the lines' advisory
-- locks. A row that is locked, or changes during the statement, is left to the next call or the sweeper.
-- A job that has waited for its turn keeps the time when it was due. See get_due_at() in records/lines.py.
-- The LIMIT lowers the estimated number of rows, so that the update never scans the table.
WITH released AS MATERIALIZED (
  SELECT locked.tid
    FROM unnest((SELECT %(serial_keys)s::text[])) AS k (key)
   CROSS JOIN LATERAL ({first_in_line}) AS head
   CROSS JOIN LATERAL (
     SELECT j.ctid AS tid FROM belay_jobs AS j
      WHERE j.ctid = CASE WHEN head.rank > 0 AND {awaits_cleanup} IS NULL THEN head.tid END
        FOR NO KEY UPDATE SKIP LOCKED) AS locked
   LIMIT (SELECT NULL::int)
)
UPDATE belay_jobs AS j
   SET state = 'ready', ready_at = GREATEST(j.ready_at, %(now)s::timestamptz),
       meta = CASE WHEN j.started_at IS NULL AND j.ready_at < date_trunc('milliseconds', %(now)s::timestamptz)
                   THEN j.meta || jsonb_build_object('$serial_turn', jsonb_build_array(
                     floor(extract(epoch FROM j.ready_at) * 1000)::bigint,
                     floor(extract(epoch FROM %(now)s::timestamptz) * 1000)::bigint))
                   ELSE j.meta END
  FROM released WHERE j.ctid = released.tid
RETURNING j.queue, j.ready_at <= %(now)s::timestamptz
