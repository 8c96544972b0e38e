"""Lists reach PostgreSQL unchanged when they are sent as array literals."""

from datetime import UTC, datetime

from django_belay.storage.postgres.rows import array_parameter

TEXTS = ["", " a ", "null", "NULL", "a,b", "{a}", "[a]", '","', "\\", "a\nb\t\x01\x7f", "'", "é😀\u2028"]
LISTS = {
    "text": [[], *([text, None] for text in TEXTS), [["a"], ["b"]]],
    "bigint": [[-(2**63), None, 2**63 - 1]],
    "boolean": [[True, False, None]],
    "bytea": [[None], [b"\0\\", None]],
    "timestamptz": [[datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC), None]],
}


def test_round_trip(connection):
    for type_name, lists in LISTS.items():
        for values in lists:
            row = connection.execute(f"SELECT %s::{type_name}[]", [array_parameter(values)]).fetchone()
            assert row == (values,)
