"""The links on a job's detail page."""

from dataclasses import dataclass
from typing import Any

from django.utils.html import format_html
from django.utils.safestring import SafeString

from django_belay.admin.formatting import job_badge
from django_belay.admin.urls import link, page_url
from django_belay.models import Job


@dataclass(frozen=True, slots=True)
class JobUrls:
    """A builder for the URLs and links on a job's detail page.

    Attributes:
        filters: The changelist query string to preserve.
        viewable: The names of the models that the user may view.
    """

    filters: str = ""
    viewable: frozenset[str] = frozenset({"job"})

    def job(self, job_id: int, page: str = "job_change", /, **query: Any) -> str:
        """Return the URL of a job page, preserving the changelist filters."""
        return page_url(page, job_id, **query, _changelist_filters=self.filters or None)

    def value(self, job_id: int, source: str, name: str = "") -> str:
        """Return the URL that shows one of the job's payloads in full."""
        return page_url("job_value", job_id, of=source, name=name or None)

    def link(self, text: str, page: str, /, *args: Any, **query: Any) -> SafeString:
        """Render a link, or only the text if the user may not view the page."""
        can_view = page.partition("_")[0] in self.viewable
        return link(text, page_url(page, *args, **query) if can_view else "")

    def job_link(self, job: Job, text: str) -> SafeString:
        """Render a link to a job, followed by its state badge."""
        return format_html("{} {}", self.link(text, "job_change", job.pk), job_badge(job))
