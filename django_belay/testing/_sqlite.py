"""Find out whether SQLite would refuse a commit, without committing or reading every row.

SQLite counts a transaction's violations of deferred foreign keys, but Python cannot read the count. It shows
when a parent row is inserted: SQLite then searches for child rows that were missing it, unless the count is
zero. The probe is such an insert, with a child row that raises an error when it is read. If SQLite always
searched, the answer would be slow but still right.
"""

import sqlite3
from contextlib import closing
from uuid import uuid4

_CREATE_PROBE = """
    CREATE TABLE belay_parent (id integer PRIMARY KEY);
    CREATE TABLE belay_child (number integer);
    INSERT INTO belay_child VALUES (-9223372036854775808);  -- abs() overflows.
    ALTER TABLE belay_child ADD parent AS (abs(number)) REFERENCES belay_parent DEFERRABLE INITIALLY DEFERRED;
"""


def violates_foreign_key(connection: sqlite3.Connection) -> bool:
    """Return whether the open transaction has left a reference to a missing row."""
    _attach_probe(connection)
    try:
        connection.execute("INSERT INTO belay_probe.belay_parent DEFAULT VALUES")
    except sqlite3.OperationalError:
        return bool(connection.execute("PRAGMA foreign_key_check").fetchall())
    return False


def _attach_probe(connection: sqlite3.Connection) -> None:
    """Build the tables on another connection. After a schema change, each rollback would abort open cursors."""
    if all(name != "belay_probe" for _, name, _ in connection.execute("PRAGMA database_list").fetchall()):
        uri = f"file:belay_{uuid4().hex}?mode=memory&cache=shared"
        with closing(sqlite3.connect(uri, uri=True)) as builder:
            builder.executescript(_CREATE_PROBE)
            connection.execute("ATTACH ? AS belay_probe", [uri])
