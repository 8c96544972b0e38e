-- _same_job · belay_jobs primary key
-- True if the job is not pinned, or if its ID still belongs to the job that was pinned. See pins.py.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
((SELECT %(pinned_at)s::timestamptz) IS NULL
 OR EXISTS (SELECT FROM belay_jobs AS pinned
             WHERE pinned.id = (SELECT %(job_id)s::bigint) AND pinned.inserted_at = %(pinned_at)s::timestamptz))
