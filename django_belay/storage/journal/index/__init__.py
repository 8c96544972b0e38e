"""The inspection index, a disposable SQLite copy of the journal with the same tables as on PostgreSQL.

The models, the admin and the management commands read the index. Job execution never depends on it.
"""
