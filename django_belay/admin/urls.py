"""Helpers for building admin URLs and links."""

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

from django.contrib.admin.utils import quote
from django.core.signals import request_finished
from django.dispatch import receiver
from django.http import HttpRequest
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.http import urlencode
from django.utils.safestring import SafeString

from .boundary import pages

#: Names that cannot be a URL path segment, because browsers resolve dots as relative paths.
UNROUTABLE_NAMES: Final = frozenset({"", ".", ".."})

#: If a custom admin site has not registered one of these pages, links lead to the job list with these filters.
_JOB_LIST_INSTEAD: Final = {
    "failure_changelist": {"state": "failing"},
    "approval_changelist": {"state": "awaiting"},
}

#: The name of the admin site that serves the current request.
_site_name: ContextVar[str | None] = ContextVar("belay_admin_site", default=None)


def bind_to_site(view: Callable[..., Any], site_name: str) -> Callable[..., Any]:
    """Wrap a view so that ``page_url()`` and ``{% url %}`` stay in its admin site."""

    @wraps(view)
    def bound(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        request.current_app = site_name
        # This must outlast the view, because a TemplateResponse is rendered later.
        _site_name.set(site_name)
        return view(request, *args, **kwargs)

    return bound


@receiver(request_finished)
def _forget_site(**kwargs: Any) -> None:
    _site_name.set(None)


def page_url(page: str, /, *args: Any, **query: Any) -> str:
    """Reverse an admin page such as ``job_tree``, or its changelist if ``args`` cannot appear in a URL."""
    # No SDK creates such IDs, but rows can reference them.
    is_negative = page != "job_change" and any(isinstance(arg, int) and arg < 0 for arg in args)
    if is_negative or UNROUTABLE_NAMES.intersection(args):
        page, args = f"{page.partition('_')[0]}_changelist", ()
    try:
        url = reverse(f"admin:belay_{page}", args=[quote(arg) for arg in args], current_app=_site_name.get())
    except NoReverseMatch:
        if page not in _JOB_LIST_INSTEAD:
            raise
        return jobs_url(**_JOB_LIST_INSTEAD[page], queue=query.get("queue"), kind=query.get("kind"))
    params = {key: value for key, value in query.items() if value is not None}
    return f"{url}?{urlencode(params)}" if params else url


def jobs_url(**filters: Any) -> str:
    """Return the URL of the job changelist with filters or field lookups, such as ``state="failed"``."""
    return page_url("job_changelist", **filters)


def parse_digits(text: str, *, max_digits: int = 18) -> int | None:
    """Return the number in a URL or query string, or ``None``. The default limit fits a ``bigint``."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= max_digits else None


def link(text: object, url: str) -> SafeString:
    """Render a link, or only the text if ``url`` is empty."""
    label = text if isinstance(text, SafeString) else pages.payload.sanitize(str(text))
    return format_html('<a href="{}">{}</a>', url, label) if url else format_html("{}", label)
