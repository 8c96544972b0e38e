-- The number of a job's latest cancellation, as in records.cleanup.Cancellation.
(CASE jsonb_typeof(j.errors) WHEN 'array' THEN jsonb_array_length(j.errors) ELSE 0 END
 + CASE jsonb_typeof(j.errors #> '{1,omitted}') WHEN 'number' THEN (j.errors #>> '{1,omitted}')::numeric - 1 ELSE 0 END)
