-- note_unfrozen · belay_jobs primary key
-- Store the time at which overdue jobs are unfrozen. See get_unfrozen_ms() in records/unfreezing.py.
-- The caller must have locked the rows.
UPDATE belay_jobs AS j
   SET meta = j.meta || jsonb_build_object('$unfrozen_at', floor(extract(epoch FROM %(now)s::timestamptz) * 1000)::bigint)
 WHERE j.id = ANY(%(ids)s::bigint[]) AND jsonb_typeof(j.meta) = 'object'
   AND COALESCE(j.ready_at < %(now)s::timestamptz, j.state = 'ready')
