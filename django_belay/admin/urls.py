"""Where the pages of the desk are, and links to them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django.contrib.admin.utils import quote
from django.urls import reverse
from django.utils.html import format_html
from django.utils.http import urlencode
from django.utils.safestring import SafeString
from django.utils.timezone import localtime

from django_belay.models import Job

from .formatting import badge
from .payload import legible

#: No address has these: browsers take dots for steps up.
NAMELESS: Final = frozenset({"", ".", ".."})


def page_url(page: str, /, *args: Any, **query: Any) -> str:
    """A page by its name, such as ``job_tree``; for a name that no address has, the list that it stands in."""
    is_below = page != "job_change" and any(isinstance(arg, int) and arg < 0 for arg in args)
    if is_below or NAMELESS.intersection(args):  # no SDK gives such ids, but rows may name them
        page, args = f"{page.partition('_')[0]}_changelist", ()
    url = reverse(f"admin:belay_{page}", args=[quote(arg) for arg in args])
    given = {key: value for key, value in query.items() if value is not None}
    return f"{url}?{urlencode(given)}" if given else url


def jobs_url(*, finished_since: datetime | None = None, **filters: Any) -> str:
    """The list of the jobs that its filters leave, such as ``state="failed"``, or lookups of a column."""
    if finished_since is not None:
        date, time = f"{localtime(finished_since):%Y-%m-%d %H:%M:%S}".split()
        filters |= {"finished_at__range__gte_0": date, "finished_at__range__gte_1": time}
    return page_url("job_changelist", **filters)


def link(text: object, url: str) -> SafeString:
    """A link; the text alone where there is no address."""
    shown = text if isinstance(text, SafeString) else legible(str(text))
    return format_html('<a href="{}">{}</a>', url, shown) if url else format_html("{}", shown)


@dataclass(frozen=True, slots=True)
class Address:
    """Addresses on a job's page.

    Attributes:
        filters: The query string of the list that the reader came from; a job's page keeps it.
        seen: The models whose pages the reader may see.
    """

    filters: str = ""
    seen: frozenset[str] = frozenset({"job"})

    def job(self, job_id: int, page: str = "job_change", /, **query: Any) -> str:
        """A page of a job that leads back to the list."""
        return page_url(page, job_id, **query, _changelist_filters=self.filters or None)

    def value(self, job_id: int, of: str, name: str = "") -> str:
        """One payload of a job."""
        return page_url("job_value", job_id, of=of, name=name or None)

    def link(self, text: str, page: str, /, *args: Any, **query: Any) -> SafeString:
        """A link to a page, for who may see it."""
        is_seen = page.partition("_")[0] in self.seen
        return link(text, page_url(page, *args, **query) if is_seen else "")

    def job_link(self, job: Job, text: str) -> SafeString:
        """A link to a job, with its state."""
        return format_html("{} {}", self.link(text, "job_change", job.pk), badge(job.state))
