-- recent_spend · belay_x_steps_cost_idx
-- unprepared
-- Sum the cost of recent steps by time slot.
SELECT s.slot, sum(s.usd_micros), sum(s.tokens), count(*), max(s.ago_s)
  FROM (SELECT t.usd_micros, t.tokens,
               date_part('epoch', %(now)s::timestamptz - t.inserted_at) AS ago_s,
               floor(date_part('epoch', t.inserted_at - %(since)s::timestamptz) / %(slot_s)s::int)::int AS slot
          FROM belay_steps AS t
         WHERE (t.usd_micros <> 0 OR t.tokens <> 0)
           AND t.inserted_at > %(since)s::timestamptz AND t.inserted_at <= %(now)s::timestamptz
         ORDER BY t.inserted_at DESC LIMIT %(most)s::bigint) AS s
 GROUP BY s.slot
