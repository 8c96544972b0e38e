-- The rows of a claim from a limited queue without a partition. See claim_limited.sql.
summary AS MATERIALIZED (
  SELECT {entries_read} - origin.entries AS entries, w.take
    FROM origin, wanted AS w, (SELECT count(*) FROM picked) AS after_picking
)
SELECT j.*, s.* FROM summary AS s FULL JOIN claimed AS j ON false
