"""The description of a problem."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal

from django_belay._api.privacy import mask_exceptions
from django_belay.utils.printable import printable

Level = Literal["error", "warning"]
MAX_NAME: Final = 200


def format_name(text: str) -> str:
    """Return stored text in a form that is safe to show on one line."""
    return printable(text if len(text) <= MAX_NAME else f"{text[:MAX_NAME]}…")


@dataclass(slots=True, frozen=True)
class Link:
    """An admin page, such as ``queue_change``, with its URL arguments and the permission that it needs."""

    label: str
    page: str
    args: tuple[str, ...] = ()
    query: Mapping[str, str] = field(default_factory=dict)
    permission: str = "view_job"


@dataclass(slots=True, frozen=True)
class Problem:
    """Something that needs an operator's attention. It never contains arguments, results or error messages.

    Attributes:
        key: Identifies the problem for as long as it lasts, such as ``"failing:shop.payout"``.
        level: ``"error"`` if jobs are not being processed, and otherwise ``"warning"``.
        text: A description in the active language.
        links: The admin pages that show more.
        queue: The queue that is affected, if there is only one.
        last_failure: When a job last failed, if the problem is about failing jobs.
        last_incident: When the problem last gained a job that failed permanently, froze or diverged, if it has any.
    """

    key: str
    level: Level
    text: str
    links: tuple[Link, ...] = ()
    queue: str | None = None
    last_failure: datetime | None = None
    last_incident: datetime | None = None

    def get_text(self, *, with_payloads: bool) -> str:
        """Return the text, which names the class of an exception only if payloads may be read."""
        return mask_exceptions(self.text, with_payloads=with_payloads)

    def as_dict(self, *, with_payloads: bool = True) -> dict[str, str | None]:
        """Return the key, level, text and queue."""
        text = self.get_text(with_payloads=with_payloads)
        return {"key": self.key, "level": self.level, "text": text, "queue": self.queue}
