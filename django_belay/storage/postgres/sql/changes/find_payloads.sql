-- find_payloads · belay_signals primary key
SELECT s.scope, s.payload FROM belay_signals AS s WHERE s.scope = ANY(%(scopes)s::text[]) AND s.name = %(name)s::text
