-- put_marks · belay_signals primary key
-- Store a signal that is named after each job, unless it exists. A fixed order prevents deadlocks.
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT %(scope)s::text, id::text, 'null', %(now)s::timestamptz FROM unnest(%(ids)s::bigint[]) AS id ORDER BY id
ON CONFLICT DO NOTHING
