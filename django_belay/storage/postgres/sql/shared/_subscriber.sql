-- The ID of the job that subscription "s" belongs to.
CASE WHEN s.name ~ '^[0-9]{1,18}$' THEN s.name::bigint END
