-- Whether the index of the partition keys can be used.
EXISTS (SELECT FROM pg_catalog.pg_index AS i
                   WHERE i.indexrelid = to_regclass(%(index)s::text) AND i.indisvalid)
