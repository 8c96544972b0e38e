-- Whether the cancelled job j has cleanup code that has neither finished nor been given to a cleanup job.
((SELECT true FROM belay_steps AS s WHERE s.job_id = j.id AND s.name = '$cleanup:needed') IS NOT NULL
 AND (SELECT true FROM belay_steps AS s WHERE s.job_id = j.id AND s.name = '$cleanup:handled:' || {cancellation}) IS NULL)
