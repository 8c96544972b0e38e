-- When the due job j began to wait for a worker. See get_unfrozen_ms() in records/unfreezing.py.
GREATEST(j.ready_at, CASE WHEN jsonb_typeof(j.meta -> '$unfrozen_at') = 'number'
                          THEN to_timestamp((j.meta ->> '$unfrozen_at')::float8 / 1000) END)
