"""How names and timestamps appear in a sentence."""

from collections.abc import Iterable
from datetime import datetime

from django.utils.translation import gettext as _

from django_belay._api.timezones import to_utc

from .times import format_relative, is_infinite


class Style:
    """Plain text. The admin has a subclass for HTML. The caller must escape the result for its terminal."""

    def format(self, template: str, /, **values: object) -> str:
        """Fill in the ``{placeholders}`` of a trusted template."""
        return template.format(**values)

    def join(self, separator: str, parts: Iterable[str]) -> str:
        return separator.join(parts)

    def text(self, text: str | None) -> str:
        """Format untrusted text. ``None`` is accepted because text arrays can contain NULL."""
        return "null" if text is None else text

    def name(self, name: str) -> str:
        """Format an untrusted name."""
        return name

    def timestamp(self, timestamp: datetime, now: datetime) -> str:
        """Format a timestamp as both absolute and relative time."""
        if is_infinite(timestamp):
            return _("never")
        utc = to_utc(timestamp).replace(tzinfo=None).isoformat(timespec="seconds")
        return f"{utc}Z ({format_relative(timestamp, now)})"
