-- has_index · catalog
SELECT EXISTS (SELECT FROM pg_catalog.pg_index AS i
                WHERE i.indexrelid = to_regclass(%(name)s::text) AND i.indisvalid)
