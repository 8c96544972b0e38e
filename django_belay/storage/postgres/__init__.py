"""The PostgreSQL storage backend.

Start with ``store.PostgresStore``, which combines one mixin per topic. The mixins run the statements in
``sql/`` through a ``session.Session``. The table and index definitions are in ``schema/``.
"""
