SELECT key, state, at, queue, parent_id, workflow_id, wf_name, unique_key, unique_mode, is_pruned, rowid
FROM entries WHERE name IN ('jobs', 'extended') AND key >= ? AND key < ?
