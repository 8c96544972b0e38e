-- Claim jobs as "claimed", and list the limited queues that have due jobs as "claimable" (§6).
-- For each queue, a loose index scan finds the first row of each priority. Range scans from there read the
-- rows without ready_at, then the due rows. This avoids reading or sorting the backlog and future jobs, and
-- passes dead index entries only once. The scans stop at the queue's LIMIT, and only fetched rows are locked.
-- Awaiting jobs past their deadline are found in the same way and merged in by a small sort.
-- The attempt counter is capped, because an overflow would fail the whole claim.
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan. Planning takes longer than the claim.
-- The inner LIMITs are columns. Given a constant larger than the queue, the planner would sort the queue.
picked AS MATERIALIZED (
  SELECT c.id
    FROM unnest((SELECT %(queues)s::text[]), (SELECT %(takes)s::int[])) AS w (queue, take)
   CROSS JOIN LATERAL (
      SELECT b.id, b.priority, b.ready_at
        FROM (
          (WITH RECURSIVE walk AS (
             (SELECT j.priority, j.ready_at, j.id FROM belay_jobs AS j
               WHERE j.state = 'ready' AND j.queue = w.queue
               ORDER BY j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1)
             UNION ALL
             SELECT f.priority, f.ready_at, f.id
               FROM walk
              CROSS JOIN LATERAL (
                SELECT j.priority, j.ready_at, j.id FROM belay_jobs AS j
                 WHERE j.state = 'ready' AND j.queue = w.queue AND j.priority > walk.priority
                 ORDER BY j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1) AS f
           )
           SELECT r.id, r.priority, r.ready_at
             FROM walk
            CROSS JOIN LATERAL (
              SELECT u.* FROM (
                SELECT j.id, j.priority, j.ready_at FROM belay_jobs AS j
                 WHERE walk.ready_at IS NULL
                   AND j.state = 'ready' AND j.queue = w.queue AND j.priority = walk.priority
                   AND j.ready_at IS NULL AND j.id >= walk.id
                 ORDER BY j.ready_at NULLS FIRST, j.id LIMIT w.take FOR NO KEY UPDATE SKIP LOCKED) AS u
              UNION ALL
              SELECT d.* FROM (
                SELECT j.id, j.priority, j.ready_at FROM belay_jobs AS j
                 WHERE walk.ready_at IS NULL
                   AND j.state = 'ready' AND j.queue = w.queue AND j.priority = walk.priority
                   AND j.ready_at <= (SELECT %(now)s::timestamptz)
                 ORDER BY j.ready_at NULLS FIRST, j.id LIMIT w.take FOR NO KEY UPDATE SKIP LOCKED) AS d
              UNION ALL
              SELECT d.* FROM (
                SELECT j.id, j.priority, j.ready_at FROM belay_jobs AS j
                 WHERE walk.ready_at <= (SELECT %(now)s::timestamptz)
                   AND j.state = 'ready' AND j.queue = w.queue AND j.priority = walk.priority
                   AND j.ready_at <= (SELECT %(now)s::timestamptz) AND (j.ready_at, j.id) >= (walk.ready_at, walk.id)
                 ORDER BY j.ready_at NULLS FIRST, j.id LIMIT w.take FOR NO KEY UPDATE SKIP LOCKED) AS d
            ) AS r
            LIMIT w.take)
          UNION ALL
          (WITH RECURSIVE walk AS (
             (SELECT j.priority, j.ready_at, j.id FROM belay_jobs AS j
               WHERE j.state = 'awaiting' AND j.queue = w.queue
               ORDER BY j.priority, j.ready_at, j.id LIMIT 1)
             UNION ALL
             SELECT f.priority, f.ready_at, f.id
               FROM walk
              CROSS JOIN LATERAL (
                SELECT j.priority, j.ready_at, j.id FROM belay_jobs AS j
                 WHERE j.state = 'awaiting' AND j.queue = w.queue AND j.priority > walk.priority
                 ORDER BY j.priority, j.ready_at, j.id LIMIT 1) AS f
           )
           SELECT r.id, r.priority, r.ready_at
             FROM walk
            CROSS JOIN LATERAL (
              SELECT j.id, j.priority, j.ready_at FROM belay_jobs AS j
               WHERE walk.ready_at <= (SELECT %(now)s::timestamptz)
                 AND j.state = 'awaiting' AND j.queue = w.queue AND j.priority = walk.priority
                 AND j.ready_at <= (SELECT %(now)s::timestamptz) AND (j.ready_at, j.id) >= (walk.ready_at, walk.id)
               ORDER BY j.ready_at, j.id LIMIT w.take FOR NO KEY UPDATE SKIP LOCKED
            ) AS r
            LIMIT w.take)
        ) AS b
       ORDER BY b.priority, b.ready_at NULLS FIRST, b.id
       LIMIT w.take
   ) AS c
),
claimed AS (
  UPDATE belay_jobs AS j
     SET state = 'running', attempt = LEAST(j.attempt, 2147483646) + 1,
         lease_until = (SELECT %(lease_until)s::timestamptz), leased_by = %(leased_by)s::text,
         started_at = COALESCE(j.started_at, (SELECT %(now)s::timestamptz))
   WHERE j.id = ANY (ARRAY (SELECT p.id FROM picked AS p))
  RETURNING {job}
),
claimable AS MATERIALIZED (
  SELECT ARRAY (
    SELECT l.queue
      FROM unnest((SELECT %(limited)s::text[])) AS l (queue)
     WHERE EXISTS (
       WITH RECURSIVE walk AS (
         (SELECT j.priority, j.ready_at FROM belay_jobs AS j
           WHERE j.state = 'ready' AND j.queue = l.queue
           ORDER BY j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1)
         UNION ALL
         SELECT f.priority, f.ready_at
           FROM walk
          CROSS JOIN LATERAL (
            SELECT j.priority, j.ready_at FROM belay_jobs AS j
             WHERE j.state = 'ready' AND j.queue = l.queue AND j.priority > walk.priority
             ORDER BY j.priority, j.ready_at NULLS FIRST, j.id LIMIT 1) AS f
       )
       SELECT FROM walk WHERE walk.ready_at IS NULL OR walk.ready_at <= (SELECT %(now)s::timestamptz))
       -- Avoid EXISTS, for which PostgreSQL might hash every due awaiting row.
       OR (SELECT true FROM belay_jobs AS j
            WHERE j.state = 'awaiting' AND j.queue = l.queue AND j.ready_at IS NOT NULL
              AND j.ready_at <= (SELECT %(now)s::timestamptz)
            ORDER BY j.ready_at LIMIT 1)
  ) AS queues
)
