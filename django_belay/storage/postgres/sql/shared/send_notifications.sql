-- send_notifications · contract §9.2
-- Wrapping parameters in SELECT lets PostgreSQL reuse a generic plan.
SELECT count(pg_notify({channel}, p.payload)) FROM unnest((SELECT %(pokes)s::text[])) AS p(payload)
