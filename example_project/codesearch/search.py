"""Queries for the search page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from django.db.models import F

from django_belay.models import Job

from .models import IndexVersion, Posting


@dataclass(frozen=True, slots=True)
class Hit:
    """A file and how often the term occurs in it."""

    path: str
    count: int


@dataclass(frozen=True, slots=True)
class VersionStatus:
    """An index version and whether its build job is still active."""

    version: IndexVersion
    has_active_job: bool

    @property
    def status(self) -> str:
        if self.version.is_unfinished and not self.has_active_job:
            return "build stopped"  # The job failed or was cancelled.
        if self.version.state == IndexVersion.State.FAILED and self.has_active_job:
            return "building again"
        return str(self.version.get_state_display())

    @property
    def awaits_approval(self) -> bool:
        return self.has_active_job and self.version.state == IndexVersion.State.WAITING


def published_version() -> IndexVersion | None:
    """Return the latest published version, if any."""
    return IndexVersion.objects.filter(state=IndexVersion.State.PUBLISHED).order_by("-pk").first()


def recent_versions(limit: int = 5) -> list[VersionStatus]:
    return get_statuses(list(IndexVersion.objects.order_by("-pk")[:limit]))


def get_statuses(versions: Sequence[IndexVersion]) -> list[VersionStatus]:
    """Look up each version's build job, using a single query."""
    jobs = Job.objects.incomplete().filter(pk__in=[version.job_id for version in versions])
    active_ids = set(jobs.values_list("pk", flat=True))
    return [
        VersionStatus(version=version, has_active_job=version.job_id in active_ids) for version in versions
    ]


def find(term: str, *, limit: int = 10) -> list[Hit]:
    """Return the files in the published version that contain ``term`` most often."""
    version = published_version()
    if version is None:
        return []
    rows = (
        Posting.objects.filter(content__indexedfile__version=version, term=term.lower())
        .values("count", path=F("content__indexedfile__path"))
        .order_by("-count", "path")[:limit]
    )
    return [Hit(path=row["path"], count=row["count"]) for row in rows]
