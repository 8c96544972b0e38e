-- Finds the held members that depend on a given workflow member (§8.3). Each dependency gets a key hashed
-- from the workflow ID and its name. A member with more than 16 dependencies is indexed by workflow only. The
-- key space is kept small because a GIN index never removes keys. Queries repeat the || so that no other
-- index of held jobs can match them.
CREATE INDEX belay_x_jobs_held_deps_idx
  ON belay_jobs USING gin ((
    CASE WHEN cardinality(wf_deps) > 16 OR wf_deps[1] IS NULL
         THEN ARRAY[hashtext(workflow_id) & 1048575]
         ELSE array_remove(ARRAY[
             (hashtext(wf_deps[1]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[2]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[3]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[4]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[5]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[6]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[7]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[8]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[9]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[10]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[11]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[12]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[13]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[14]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[15]) # hashtext(workflow_id)) & 1048575,
             (hashtext(wf_deps[16]) # hashtext(workflow_id)) & 1048575
           ], NULL)
    END
  )) WITH (fastupdate = off)
  WHERE state || '' = 'held' AND cardinality(wf_deps) > 0
