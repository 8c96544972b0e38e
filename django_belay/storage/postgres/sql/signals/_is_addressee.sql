-- Whether the given scope is public, or belongs to the tenant of job w.
CASE WHEN %(scope)s::text ^@ '$tenant:' THEN %(scope)s::text ^@ {tenant_prefix} ELSE true END
