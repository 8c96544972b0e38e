-- Whether the indexes of list_workflows.sql exist. The journal owner of an earlier release does not create them.
SELECT count(*) = 2 FROM sqlite_master
 WHERE name IN ('belay_x_jobs_workflow_order_idx', 'belay_x_jobs_workflow_states_idx')
