"""The index of each name in ``TAGS``, which lists the jobs that have a digest in the order of their IDs.

``migrate`` builds it, so a project without tags has none to maintain.
"""

import hashlib
from typing import Any, Final

import psycopg
from psycopg import sql

from django_belay.records.reserved import TAGS_KEY

PREFIX: Final = "belay_x_jobs_tag_"


def index_name(tag: str) -> str:
    return PREFIX + hashlib.sha256(tag.encode()).hexdigest()[:16]


def index_script(tag: str, context: psycopg.Connection[Any]) -> str:
    """Return the CREATE INDEX statement. Its expression must match ``_tag.sql`` and ``queries/tags.py``."""
    return (
        sql.SQL(
            "CREATE INDEX {name}\n"
            '  ON belay_jobs ((meta -> {key} ->> {tag}) COLLATE "C", id)\n'
            '  WHERE (meta -> {key} ->> {tag}) COLLATE "C" IS NOT NULL'
        )
        .format(name=sql.Identifier(index_name(tag)), key=sql.Literal(TAGS_KEY), tag=sql.Literal(tag))
        .as_string(context)
    )
