"""The journal backend: jobs stored in append-only files, with no database server.

``format`` encodes records, ``files`` reads and writes them, and ``state`` replays them into memory and a
temporary file. ``store`` implements the storage API on that state, ``rpc`` serves it to other processes, and
``index`` maintains a SQLite copy for ORM queries.
"""
