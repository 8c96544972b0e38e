-- ack_and_claim · contract §6, §7 · the indexes of ack_simple and claim
-- The two updates never touch the same row, and neither waits for a row lock.
-- One additional row, without a job, lists the claimable queues and the IDs of the acked jobs.
WITH {ack},
{claim}
SELECT j.*, s.queues, s.acked
  FROM (SELECT queues, ARRAY (SELECT id FROM written) AS acked FROM claimable) AS s
  FULL JOIN claimed AS j ON false
