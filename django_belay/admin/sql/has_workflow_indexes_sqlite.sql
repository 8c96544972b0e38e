-- Whether the indexes of list_workflows.sql exist. An old index file lacks them until an owner has opened it.
SELECT count(*) = 2 FROM sqlite_master
 WHERE name IN ('belay_x_jobs_workflow_order_idx', 'belay_x_jobs_workflow_states_idx')
