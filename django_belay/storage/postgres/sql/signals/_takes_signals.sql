-- _takes_signals · belay_jobs primary key
-- Whether the target job exists and has not continued.
EXISTS (SELECT FROM belay_jobs AS j WHERE j.id = %(job_id)s::bigint AND NOT {has_continued})
