-- queue_stats · belay_x_jobs_ready_idx, belay_x_jobs_awaiting_idx, belay_x_jobs_parked_idx,
-- belay_x_jobs_failed_idx, belay_jobs_lease_idx, belay_jobs_await_due_idx
-- unprepared
-- Loose scans of partial indexes find the queues. Each count stops at the cap or at the queue's share of the
-- total, so neither succeeded jobs nor long backlogs are scanned.
-- Jobs that are not due have their own total, "waiting_total". The index orders ready jobs by priority first, so
-- they are counted per priority. Otherwise, counting the due jobs would pass over all the others.
-- A wait past its deadline is claimable (§4), so it counts as ready. ORDER BY selects the index of deadlines.
-- An unfrozen job is ahead of jobs that may have waited for longer. If one is first, 1,000 jobs are compared.
-- The planner estimates the array of queues at ten rows, and at one with a null LIMIT. Otherwise it would
-- estimate hundreds and spend seconds on JIT compilation.
WITH RECURSIVE ready_queue AS (
  (SELECT j.queue FROM belay_jobs AS j WHERE j.state = 'ready' ORDER BY j.queue LIMIT 1)
  UNION ALL
  SELECT (SELECT j.queue FROM belay_jobs AS j WHERE j.state = 'ready' AND j.queue > q.queue
           ORDER BY j.queue LIMIT 1)
    FROM ready_queue AS q WHERE q.queue IS NOT NULL
),
awaiting_queue AS (
  (SELECT j.queue FROM belay_jobs AS j WHERE j.state = 'awaiting' ORDER BY j.queue LIMIT 1)
  UNION ALL
  SELECT (SELECT j.queue FROM belay_jobs AS j WHERE j.state = 'awaiting' AND j.queue > q.queue
           ORDER BY j.queue LIMIT 1)
    FROM awaiting_queue AS q WHERE q.queue IS NOT NULL
),
parked_queue AS (
  (SELECT j.queue FROM belay_jobs AS j WHERE j.state IN ('held', 'paused') ORDER BY j.queue LIMIT 1)
  UNION ALL
  SELECT (SELECT j.queue FROM belay_jobs AS j WHERE j.state IN ('held', 'paused') AND j.queue > q.queue
           ORDER BY j.queue LIMIT 1)
    FROM parked_queue AS q WHERE q.queue IS NOT NULL
),
failed_queue AS (
  (SELECT j.queue FROM belay_jobs AS j WHERE j.state = 'failed' ORDER BY j.queue LIMIT 1)
  UNION ALL
  SELECT (SELECT j.queue FROM belay_jobs AS j WHERE j.state = 'failed' AND j.queue > q.queue
           ORDER BY j.queue LIMIT 1)
    FROM failed_queue AS q WHERE q.queue IS NOT NULL
),
live AS MATERIALIZED (
  SELECT j.queue, count(*) AS running FROM belay_jobs AS j WHERE j.state = 'running' GROUP BY j.queue
),
queue AS MATERIALIZED (
  SELECT found.queue FROM unnest(ARRAY(
    SELECT queue FROM ready_queue UNION SELECT queue FROM awaiting_queue UNION SELECT queue FROM parked_queue
    UNION SELECT queue FROM failed_queue UNION SELECT queue FROM live
  )) AS found (queue) LIMIT (SELECT NULL::int)
),
bound AS MATERIALIZED (
  SELECT least(%(cap)s::bigint, greatest(%(total)s::bigint / greatest(count(*), 1), 1000)) AS cap,
         least(%(cap)s::bigint, greatest(%(waiting_total)s::bigint / greatest(count(*), 1), 1000)) AS waiting_cap
    FROM queue AS q WHERE q.queue IS NOT NULL
)
SELECT q.queue,
       (SELECT count(*) FROM (
          SELECT FROM unnest(p.priorities) AS w (priority), LATERAL (
            (SELECT FROM belay_jobs AS j
              WHERE j.state = 'ready' AND j.queue = q.queue AND j.priority = w.priority AND j.ready_at IS NULL
              ORDER BY j.ready_at NULLS FIRST, j.id LIMIT b.cap)
            UNION ALL
            (SELECT FROM belay_jobs AS j
              WHERE j.state = 'ready' AND j.queue = q.queue AND j.priority = w.priority
                AND j.ready_at <= %(now)s::timestamptz
              ORDER BY j.ready_at NULLS FIRST LIMIT b.cap)) AS due
          UNION ALL
          (SELECT FROM belay_jobs AS j
            WHERE j.state = 'awaiting' AND j.queue = q.queue AND j.ready_at <= %(now)s::timestamptz
            ORDER BY j.ready_at LIMIT b.cap)
          LIMIT b.cap) AS c),
       (SELECT count(*) FROM (
          SELECT FROM unnest(p.priorities) AS w (priority), LATERAL (
            SELECT FROM belay_jobs AS j
             WHERE j.state = 'ready' AND j.queue = q.queue AND j.priority = w.priority
               AND j.ready_at > %(now)s::timestamptz
             ORDER BY j.ready_at NULLS FIRST LIMIT b.waiting_cap) AS later
           LIMIT b.waiting_cap) AS c),
       COALESCE((SELECT l.running FROM live AS l WHERE l.queue = q.queue), 0),
       (SELECT count(*) FROM (
          SELECT FROM belay_jobs AS j
           WHERE j.state = 'awaiting' AND j.queue = q.queue
             AND (j.ready_at IS NULL OR j.ready_at > %(now)s::timestamptz)
           ORDER BY j.priority, j.ready_at LIMIT b.waiting_cap) AS c),
       (SELECT count(*) FROM (
          SELECT FROM belay_jobs AS j
           WHERE j.state = 'held' AND j.state IN ('held', 'paused') AND j.queue = q.queue
           LIMIT b.waiting_cap) AS c),
       (SELECT count(*) FROM (
          SELECT FROM belay_jobs AS j
           WHERE j.state = 'paused' AND j.state IN ('held', 'paused') AND j.queue = q.queue
           LIMIT b.waiting_cap) AS c),
       (SELECT count(*) FROM (
          SELECT FROM belay_jobs AS j WHERE j.state = 'failed' AND j.queue = q.queue LIMIT b.cap) AS c),
       (SELECT CASE WHEN min(head.since) > min(head.ready_at)
                    THEN (SELECT min(due.since) FROM (VALUES (1000)) AS size (n), LATERAL ({first_due}) AS due)
                    ELSE min(head.since) END
          FROM (VALUES (1)) AS size (n), LATERAL ({first_due}) AS head),
       b.cap, b.waiting_cap
  FROM queue AS q CROSS JOIN bound AS b
 CROSS JOIN LATERAL (
   WITH RECURSIVE walk AS (
     (SELECT j.priority FROM belay_jobs AS j
       WHERE j.state = 'ready' AND j.queue = q.queue ORDER BY j.priority LIMIT 1)
     UNION ALL
     SELECT (SELECT j.priority FROM belay_jobs AS j
              WHERE j.state = 'ready' AND j.queue = q.queue AND j.priority > w.priority
              ORDER BY j.priority LIMIT 1)
       FROM walk AS w WHERE w.priority IS NOT NULL
   )
   SELECT array_agg(w.priority) AS priorities FROM walk AS w WHERE w.priority IS NOT NULL) AS p
 WHERE q.queue IS NOT NULL
 ORDER BY q.queue
