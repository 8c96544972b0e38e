-- What precedes a scope if the tenant of job w sends to it. See to_tenant_scope() in records/tenancy.py.
('$tenant:' || replace(replace(w.meta ->> '$schema', '%%', '%%25'), ':', '%%3A') || ':')
