-- erase_cap_usage · belay_x_usage primary key, for all of a cap's periods
DELETE FROM belay_x_usage AS u WHERE u.name = %(name)s::text AND u.key_hash = %(key_hash)s::text
