-- check_constraints
-- Check the deferred constraints, as a commit does, and then give every constraint its initial mode again.
-- drain() runs this where a job would commit, because a test's transaction never does.
DO $$
DECLARE
    name text;
BEGIN
    SET CONSTRAINTS ALL IMMEDIATE;
    SET CONSTRAINTS ALL DEFERRED;
    FOR name IN
        SELECT connamespace::regnamespace || '.' || quote_ident(conname)
          FROM pg_catalog.pg_constraint
         WHERE condeferrable AND NOT condeferred AND has_schema_privilege(connamespace, 'USAGE')
    LOOP
        EXECUTE 'SET CONSTRAINTS ' || name || ' IMMEDIATE';
    END LOOP;
END
$$
