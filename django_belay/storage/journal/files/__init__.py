"""File access for the journal backend: locking, writing, recovery, compaction and backups.

A store is a directory whose CURRENT file points to one generation (called an epoch on disk). A generation
consists of segment files: the base, which is a snapshot written by compaction, and the tail, which holds
the records appended since. A record's location is one integer that combines its segment and byte offset.

Start with ``journal.open_journal()``.
"""
