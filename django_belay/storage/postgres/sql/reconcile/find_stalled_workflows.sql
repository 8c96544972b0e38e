-- find_stalled_workflows · contract §8.3 · belay_jobs primary key, belay_x_jobs_member_idx,
-- belay_x_jobs_failed_members_idx
-- Return the workflows of those of the held jobs whose dependencies have all finished, or that have an unsuccessful
-- one that they do not ignore. This only saves work: contract/settlement.py decides what changes.
SELECT DISTINCT h.workflow_id
  FROM belay_jobs AS h
 WHERE h.id = ANY((SELECT %(ids)s::bigint[])::bigint[]) AND h.state || '' = 'held' AND h.workflow_id || '' IS NOT NULL
   AND CASE WHEN (SELECT true FROM ({dependencies}) AS dep
                   WHERE dep.state IS NULL OR dep.state NOT IN ('succeeded', 'failed', 'cancelled') LIMIT 1) IS NULL
            THEN true
            WHEN NOT h.wf_ignore @> '{failed,cancelled}'
             AND (SELECT true FROM belay_jobs AS m
                   WHERE m.workflow_id = h.workflow_id AND m.state IN ('failed', 'cancelled') LIMIT 1)
            THEN (SELECT true FROM ({dependencies}) AS dep
                   WHERE dep.state IN ('failed', 'cancelled') AND NOT h.wf_ignore @> ARRAY[dep.state] LIMIT 1) END
