-- The ID of the first link of the job j.
CASE WHEN j.unique_mode = 'incomplete' AND j.meta ->> '$first_job' ~ '^[0-9]{1,18}$'
     THEN (j.meta ->> '$first_job')::bigint ELSE j.id END
