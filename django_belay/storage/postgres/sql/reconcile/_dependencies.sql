-- The state of each dependency of the member "h", or NULL if it is missing. If members share a name, the newest
-- counts. The last dependency comes first, because jobs tend to finish in order.
SELECT (SELECT d.state FROM belay_jobs AS d
         WHERE hashtext(d.wf_name) # hashtext(COALESCE(d.workflow_id, '')) = hashtext(named.dep) # hashtext(h.workflow_id)
           AND d.wf_name = named.dep AND d.workflow_id IS NOT DISTINCT FROM h.workflow_id
         ORDER BY d.id + 0 DESC LIMIT 1) AS state
  FROM (SELECT u.dep FROM unnest(h.wf_deps) WITH ORDINALITY AS u (dep, n) ORDER BY u.n DESC) AS named
OFFSET 0
