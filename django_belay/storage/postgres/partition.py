"""The index that speeds up claims from a partitioned queue when most keys are at their limit.

The index is optional, but without it such a claim may scan the whole backlog. ``migrate`` builds one index
per configured queue and partition field. It stores a 64-bit hash of the key, because index entries are
limited to about 2,700 bytes and a longer key must not make an insert fail.
"""

import hashlib
from typing import Any, Final

import psycopg
from psycopg import sql

from django_belay.contract.admission import Partition

PREFIX: Final = "belay_x_jobs_part_"


def index_name(queue: str, partition: Partition) -> str:
    """Return a stable, valid index name for any queue name and partition field."""
    text = "\0".join(("hashtextextended", queue, partition.column, partition.key))
    return PREFIX + hashlib.sha256(text.encode()).hexdigest()[:16]


def index_script(queue: str, partition: Partition, context: psycopg.Connection[Any]) -> str:
    """Return the CREATE INDEX statement. Its expression must match the one in _key.sql."""
    return (
        sql.SQL(
            "CREATE INDEX {name}\n"
            "  ON belay_jobs (hashtextextended(COALESCE({column} ->> {key}, ''), 0),"
            " priority, ready_at NULLS FIRST, id)\n"
            "  WHERE state = 'ready' AND queue = {queue}"
        )
        .format(
            name=sql.Identifier(index_name(queue, partition)),
            column=sql.Identifier(partition.column),
            key=sql.Literal(partition.key),
            queue=sql.Literal(queue),
        )
        .as_string(context)
    )
