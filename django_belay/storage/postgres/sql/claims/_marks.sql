-- The positions at which the scans may start, and the count of index entries read before they do.
mark AS MATERIALIZED (
  SELECT m.queue, m.priority, m.ready_at, m.id
    FROM unnest((SELECT %(mark_queues)s::text[]), (SELECT %(mark_priorities)s::bigint[]),
                (SELECT %(mark_ready_ats)s::timestamptz[]), (SELECT %(mark_ids)s::bigint[]))
           AS m (queue, priority, ready_at, id)
),
origin AS MATERIALIZED (
  SELECT -2147483649 AS priority, 'infinity'::timestamptz AS ready_at, 0::bigint AS id, {entries_read} AS entries
)
