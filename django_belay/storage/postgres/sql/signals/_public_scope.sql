-- The given scope without its tenant. See to_public_scope() in records/tenancy.py.
regexp_replace(%(scope)s::text, '^[$]tenant:[^:]*:', '')
