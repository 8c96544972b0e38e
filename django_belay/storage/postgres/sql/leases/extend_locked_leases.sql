-- extend_locked_leases · contract §6 · belay_signals primary key
-- Record the renewal of leases whose job rows another transaction has locked. find_expired checks these
-- records. inserted_at holds the new expiry, so an obsolete record is pruned like any other signal.
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT '$lease', h.id || ':' || h.leased_by, '{}', %(until)s::timestamptz
  FROM unnest(%(ids)s::bigint[], %(leases)s::text[]) AS h (id, leased_by)
ON CONFLICT (scope, name) DO UPDATE SET inserted_at = excluded.inserted_at
RETURNING name
