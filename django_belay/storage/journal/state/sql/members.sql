SELECT key, wf_name, state FROM entries WHERE workflow_id = ? AND is_pruned = ?
