"""The functions that the indexing jobs run as steps. Each is safe to run again after a crash."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Any

from django.conf import settings
from django.db import transaction
from django.db.models import Sum
from django.utils import timezone

from django_belay import step
from django_belay.approvals import Decision

from . import source
from .models import Content, IndexedFile, IndexVersion, Posting
from .search import published_version

State = IndexVersion.State

#: On PostgreSQL, an atomic step is recorded in the same transaction as its model changes. On the journal,
#: this example leaves that off, so a crash may repeat a step. The steps below are idempotent for that reason.
ATOMIC = bool(settings.DATABASE_URL)


@dataclass(frozen=True, slots=True)
class Changes:
    """The differences between the source files and an index version.

    Attributes:
        changed: The paths of new and modified files.
        kept: The rows of unchanged files.
        removed: The number of deleted files.
    """

    changed: list[str]
    kept: list[IndexedFile]
    removed: int

    @property
    def count(self) -> int:
        return len(self.changed) + self.removed


def find_changes(*, full: bool = False) -> Changes:
    """Compare the source files with the published version. With ``full``, treat every file as changed."""
    version = None if full else published_version()
    rows = IndexedFile.objects.filter(version=version).select_related("content")
    indexed = {row.path: row for row in rows} if version else {}
    changed, kept = [], []
    for path, digest in source.digests():
        row = indexed.pop(path, None)
        if row is not None and row.content.digest == digest:
            kept.append(row)
        else:
            changed.append(path)
    return Changes(changed=changed, kept=kept, removed=len(indexed))


@step(atomic=ATOMIC)
@transaction.atomic
def plan(job_id: int, *, full: bool) -> dict[str, Any]:
    """Create a version that contains the unchanged files, and list the files to index by package."""
    changes = find_changes(full=full)
    version, is_new = IndexVersion.objects.get_or_create(
        job_id=job_id, defaults={"files_indexed": len(changes.changed)}
    )
    if is_new:
        IndexedFile.objects.bulk_create(
            IndexedFile(version=version, package=row.package, path=row.path, content=row.content)
            for row in changes.kept
        )
    packages: defaultdict[str, list[str]] = defaultdict(list)
    for path in changes.changed:
        packages[source.get_package(path)].append(path)
    kept = {"files": len(changes.kept), "terms": sum(row.content.terms for row in changes.kept)}
    return {"version": version.pk, "packages": dict(packages), "kept": kept}


@step(atomic=ATOMIC, give_up_on=UnicodeDecodeError)  # Another attempt would read the same bytes.
@transaction.atomic
def index_file(version: int, path: str) -> int:
    """Store a file's term counts and return their sum."""
    file = source.read(path)
    content, is_new = Content.objects.get_or_create(
        digest=file.digest, defaults={"terms": file.terms.total()}
    )
    if is_new:
        Posting.objects.bulk_create(
            Posting(content=content, term=term, count=count) for term, count in file.terms.items()
        )
    IndexedFile.objects.get_or_create(
        version_id=version, path=path, defaults={"package": source.get_package(path), "content": content}
    )
    return content.terms


@step(atomic=ATOMIC)
def store_totals(version: int, kept: dict[str, int], counts: list[dict[str, Any]]) -> dict[str, int]:
    """Save the totals of the new and unchanged files, and mark the version as waiting for approval."""
    totals = {key: kept[key] + sum(count[key] for count in counts) for key in ("files", "terms")}
    IndexVersion.objects.filter(pk=version).update(state=State.WAITING, **totals)
    return totals


@step(atomic=ATOMIC)
def decide(version: int, decision: Decision) -> State:
    """Publish, discard or expire the version and return its new state."""
    state = State.PUBLISHED if decision else State.EXPIRED if decision.timed_out else State.DISCARDED
    IndexVersion.objects.filter(pk=version).update(
        state=state, decided_by=decision.by[:150], published_at=timezone.now() if decision else None
    )
    return state


def count_rows(version: IndexVersion) -> dict[str, int]:
    """Count a version's files and terms in the database, independently of the jobs' results."""
    files = IndexedFile.objects.filter(version=version)
    terms = files.aggregate(total=Sum("content__posting__count"))["total"] or 0
    return {"files": files.count(), "terms": terms}
