-- find_prunable · contract §8.7 · belay_x_jobs_expiry_idx, belay_x_jobs_open_members_idx,
-- belay_x_jobs_failed_members_idx, belay_jobs_parent_idx, belay_x_jobs_key_idx, belay_jobs_await_wake_idx,
-- belay_jobs, belay_steps and belay_signals primary keys
-- unprepared
-- Return a page of expired jobs from each of the groups, oldest first, with the facts from which
-- records/retention.py decides whether each is still needed. The columns are those of _Candidate.
-- Only the descendants of a job that has continued or is under a shared budget matter, so has_children is false
-- for any other job. Likewise, the on_failure jobs of a problem are not looked up.
WITH page AS MATERIALIZED (
  SELECT g.n, j.id, j.finished_at, j.inserted_at, j.unique_key, j.unique_mode, j.workflow_id,
         j.parent_id, {has_continued} AS has_continued, j.attempt,
         j.state <> 'succeeded' OR j.errors <> '[]' AS may_have_handler,
         CASE WHEN j.meta -> '$retention' ? 'enqueuer' THEN (
           SELECT e.state <> 'succeeded' FROM belay_jobs AS e
            WHERE e.id = substring(j.meta -> '$retention' ->> 'enqueuer' FROM '^[0-9]{1,18}$')::bigint
         ) END AS has_open_enqueuer,
         %(keeps_problems)s::bool AND {is_problem} AS is_problem,
         j.meta ?| '{$budget_shared,$budget_ancestors}' AS has_shared_budget,
         CASE WHEN {has_continued} AND {first_id} = j.id THEN (
           SELECT true FROM belay_jobs AS c
            WHERE c.unique_key = {address} AND c.id > j.id AND c.meta -> '$first_job' = to_jsonb(j.id)
            ORDER BY c.id LIMIT 1
         ) END AS has_later_link,
         CASE WHEN j.meta ?| '{$budget_shared,$budget_ancestors}' OR {has_continued}
              THEN (SELECT true FROM belay_jobs AS c WHERE c.parent_id = j.id LIMIT 1) END AS has_children,
         CASE WHEN j.state <> 'succeeded' AND j.started_at IS NOT NULL THEN {needs_cleanup} OR (
           SELECT true FROM belay_steps AS s
            WHERE s.job_id = j.id AND CASE WHEN starts_with(s.name, '$cleanup:handled:') THEN (
              SELECT true FROM belay_jobs AS c
               WHERE c.unique_key = replace(s.name, 'handled', j.id::text) LIMIT 1) END
            LIMIT 1
         ) END AS has_cleanup,
         CASE WHEN {is_unfinished_cleanup} AND starts_with(j.unique_key, '$cleanup:')
              THEN j.errors #> '{-1,dismissed}' IS DISTINCT FROM 'true' AND (
           SELECT a.state <> 'succeeded' FROM belay_jobs AS a
            WHERE a.id = substring(j.unique_key FROM '^.cleanup:([0-9]{1,18}):')::bigint
         ) OR (
           SELECT true FROM belay_jobs AS f
            WHERE f.state = 'awaiting' AND f.await_scope = 'job:' || j.id AND f.await_name = '$stopped' LIMIT 1
         ) END AS is_failed_cleanup,
         CASE WHEN j.state <> 'succeeded' AND (
           SELECT true FROM belay_steps AS s WHERE s.job_id = j.id AND s.name = '$cleanup:compensating'
         ) THEN (
           SELECT true FROM belay_jobs AS c WHERE c.parent_id = j.id AND c.state || '' <> 'succeeded' LIMIT 1
         ) END AS is_undone_parent
    FROM unnest(%(groups)s::text[], %(befores)s::timestamptz[], %(afters)s::timestamptz[], %(after_ids)s::bigint[],
                %(limits)s::int[]) WITH ORDINALITY AS g (name, before, after, after_id, size, n), LATERAL (
      SELECT j.* FROM belay_jobs AS j
       WHERE '' || j.state IN ('succeeded', 'failed', 'cancelled') AND {retention_group} = g.name
         AND j.finished_at <= g.before AND (j.finished_at, j.id) > (COALESCE(g.after, '-infinity'), g.after_id)
       ORDER BY j.finished_at, j.id LIMIT g.size) AS j
), workflows AS MATERIALIZED (
  SELECT w.workflow_id,
         (SELECT true FROM belay_jobs AS m
           WHERE m.workflow_id = w.workflow_id AND m.state IN ('ready', 'running', 'awaiting', 'held', 'paused')
           LIMIT 1) AS is_unfinished,
         (SELECT true FROM belay_jobs AS m
           WHERE m.workflow_id = w.workflow_id AND m.state IN ('failed', 'cancelled')
           LIMIT 1) AS is_retriable,
         CASE WHEN %(keeps_problems)s::bool AND %(state)s::text <> 'succeeded' THEN (
           SELECT true FROM belay_jobs AS j
            WHERE j.workflow_id = w.workflow_id AND j.state IN ('failed', 'cancelled') AND {is_problem} IS TRUE
            LIMIT 1
         ) END AS has_problem
    FROM (SELECT DISTINCT page.workflow_id FROM page WHERE page.workflow_id IS NOT NULL) AS w
)
SELECT page.n - 1, page.id, %(state)s::text, page.finished_at, page.inserted_at,
       CASE WHEN page.unique_mode = 'window' THEN page.unique_key END,
       (SELECT p.state FROM belay_jobs AS p WHERE p.id = page.parent_id),
       CASE WHEN %(state)s::text <> 'succeeded' AND (
         SELECT true FROM belay_steps AS s WHERE s.job_id = page.parent_id AND s.name = '$cleanup:compensating'
       ) THEN (
         SELECT NOT (%(keeps_problems)s::bool AND {is_problem}) FROM belay_jobs AS j WHERE j.id = page.parent_id
       ) END IS TRUE,
       page.is_problem, page.has_cleanup IS TRUE, page.is_failed_cleanup IS TRUE, page.is_undone_parent IS TRUE,
       page.has_continued, page.has_later_link IS TRUE,
       w.is_unfinished IS TRUE, w.is_retriable IS TRUE, w.has_problem IS TRUE,
       page.has_shared_budget IS TRUE, page.has_children IS TRUE, page.has_open_enqueuer IS TRUE,
       CASE WHEN %(state)s::text <> 'succeeded' AND NOT page.is_problem THEN (
         SELECT true FROM belay_signals AS s WHERE s.scope = '$overdue' AND s.name = page.id::text
       ) OR (
         SELECT s.payload -> 'known' = 'false' FROM belay_signals AS s
          WHERE s.scope = '$on_failure' AND s.name = page.id || ':' || page.attempt
       ) END IS TRUE,
       CASE WHEN page.may_have_handler AND NOT page.is_problem THEN ARRAY(
         SELECT j.state FROM (SELECT '$on_failure:'::text) AS p (prefix), (SELECT page.id) AS s (id), belay_jobs AS j
          WHERE {is_copy} LIMIT (SELECT NULL::int)
       ) ELSE '{}' END
  FROM page LEFT JOIN workflows AS w ON w.workflow_id = page.workflow_id
 ORDER BY page.finished_at, page.id
