-- Whether the indexes of list_workflows.sql are usable. An index is invalid while it is being built.
SELECT count(*) = 2 FROM pg_index
 WHERE indisvalid
   AND indexrelid IN (to_regclass('belay_x_jobs_workflow_order_idx'), to_regclass('belay_x_jobs_workflow_states_idx'))
