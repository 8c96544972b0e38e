-- reserve_job_id
-- Keep new jobs from getting IDs up to the given one, and return the highest ID that has been used.
SELECT CASE WHEN %(id)s::bigint > used THEN setval(sequence, %(id)s::bigint) ELSE used END
  FROM pg_get_serial_sequence('belay_jobs', 'id') AS sequence,
       COALESCE(pg_sequence_last_value(sequence::regclass), 0) AS used
