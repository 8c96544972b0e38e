-- ack_and_claim · contract §6, §7 · the indexes of ack_simple and claim
-- The two updates never touch the same row, and neither waits for a row lock.
-- The first row also returns the IDs of the acked jobs.
WITH {ack},
{claim}
SELECT {job}, l.queues,
       CASE WHEN row_number() OVER (ORDER BY p.n, p.priority, p.ready_at NULLS FIRST, p.id) = 1
            THEN ARRAY (SELECT written.id FROM written) END
  FROM claimable AS l
  LEFT JOIN (claimed AS j JOIN picked AS p ON p.id = j.id) ON true
 ORDER BY p.n, p.priority, p.ready_at NULLS FIRST, p.id
