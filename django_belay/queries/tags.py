"""Finding jobs by their tags through the models, for the admin, ``belay_jobs`` and the MCP server.

``match_tags()`` only checks a job. ``list_tagged()`` reads the index, and its IDs are the jobs to check.
"""

from collections.abc import Iterator, Sequence
from functools import reduce
from operator import and_
from typing import Any, Final

from django.db import connections
from django.db.models import Func, Q, QuerySet, TextField
from django.db.models.lookups import In

from django_belay.contract.json_value import json_text
from django_belay.records.reserved import TAGS_KEY
from django_belay.records.tags import TAG_SAMPLE, TagDigests

_LAST_ID: Final = 2**63 - 1
_PAGE: Final = 500

# As an array, the digest stays in the order, which the primary key can't provide.
_POSTGRESQL: Final = (
    "SELECT id FROM belay_jobs"
    " WHERE (meta -> '$tags' ->> %(name)s::text) COLLATE \"C\" = ANY(ARRAY[%(digest)s::text])"
    " AND id > %(after)s AND id < %(before)s"
    " ORDER BY (meta -> '$tags' ->> %(name)s::text) COLLATE \"C\" DESC, id DESC LIMIT %(limit)s"
)
_SQLITE: Final = (
    "SELECT job_id FROM belay_x_tags WHERE digest = %(digest)s AND job_id > %(after)s AND job_id < %(before)s"
    " ORDER BY job_id DESC LIMIT %(limit)s"
)


class TagDigest(Func):
    """The digest that a job has for a tag. It matches no index, so the planner can't choose a tag that many jobs have."""

    output_field = TextField()

    def __init__(self, name: str) -> None:
        super().__init__("meta")
        self.name = name

    def as_postgresql(self, compiler: Any, connection: Any, **_: Any) -> Any:
        sql, params = compiler.compile(self.source_expressions[0])
        return f"({sql} #>> %s::text[])", (*params, [TAGS_KEY, self.name])

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        sql, params = compiler.compile(self.source_expressions[0])
        return f"json_extract({sql}, %s)", (*params, f"$.{json_text(TAGS_KEY)}.{json_text(self.name)}")


def match_tags(tags: TagDigests) -> Q:
    return reduce(and_, (Q(In(TagDigest(name), list(digests))) for name, digests in tags.items()))


def choose_rarest(using: str, tags: TagDigests) -> tuple[str, Sequence[str]]:
    """Return the name and the digests of the tag whose index should serve a search."""
    if len(tags) == 1:
        return next(iter(tags.items()))
    return min(tags.items(), key=lambda tag: len(list_tagged(using, *tag, limit=TAG_SAMPLE)))


def list_tagged(
    using: str,
    name: str,
    digests: Sequence[str],
    *,
    after: int = 0,
    before: int = _LAST_ID,
    ascending: bool = False,
    limit: int,
) -> list[int]:
    """Return the first IDs between two bounds of the jobs that have one of a tag's digests."""
    sql = _POSTGRESQL if connections[using].vendor == "postgresql" else _SQLITE
    params: dict[str, Any] = {"name": name, "after": after, "before": before, "limit": limit}
    ids: list[int] = []
    with connections[using].cursor() as cursor:
        for digest in digests:
            cursor.execute(sql.replace(" DESC", "") if ascending else sql, {**params, "digest": digest})
            ids += [job_id for (job_id,) in cursor.fetchall()]
    return sorted(ids, reverse=not ascending)[:limit]


def iter_tagged(jobs: QuerySet[Any], tags: TagDigests, *, before: int | None = None) -> Iterator[list[int]]:
    """Yield pages with the IDs of those of the jobs that have the tags, newest first."""
    tag, before = choose_rarest(jobs.db, tags), _LAST_ID if before is None else before
    while ids := list_tagged(jobs.db, *tag, before=before, limit=_PAGE):
        if page := list(jobs.filter(match_tags(tags), pk__in=ids).order_by().values_list("pk", flat=True)):
            yield sorted(page, reverse=True)
        before = ids[-1]
