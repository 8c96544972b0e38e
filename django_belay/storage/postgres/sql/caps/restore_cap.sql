-- restore_cap · belay_x_usage primary key
DELETE FROM belay_x_usage AS u WHERE u.name = %(name)s::text AND u.period = '' AND u.key_hash = %(key_hash)s::text
