-- Make the sweeper check whether the target job has continued. Each transaction has its own row, so none waits.
INSERT INTO belay_signals (scope, name, payload, inserted_at)
SELECT '$in_transit', lpad(%(job_id)s::bigint::text, 19, '0') || txid_current(), to_jsonb(%(job_id)s::bigint),
       %(now)s::timestamptz
 WHERE %(to_job)s::bool AND {takes_signals}
