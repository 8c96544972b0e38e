"""Turn the time that a caller gives for rescheduling, or for a new deadline, into its stored form."""

from datetime import UTC, datetime, timedelta
from typing import Final

from django.utils.timezone import get_current_timezone

from django_belay import conf
from django_belay._api.timezones import to_aware
from django_belay.contract.actions import NewDeadline
from django_belay.contract.refusals import recurring
from django_belay.exceptions import InvalidInput
from django_belay.parsing import ParseError, clean, parse_timestamp
from django_belay.parsing.durations import Duration, as_seconds, to_delay

#: The default for an action's ``deadline``, because ``None`` removes it.
KEEP: Final = "keep"


def resolve_timestamp(at: datetime | Duration, *, path: str = "at") -> datetime:
    """Convert a datetime, or a duration from now, to a UTC datetime."""
    try:
        value = at if isinstance(at, datetime) else conf.clock().now() + to_delay(at)
        if (timestamp := to_aware(value)) is not None:
            return timestamp.astimezone(UTC)
    except ValueError as error:
        raise recurring(InvalidInput(str(error), path=path)) from None
    except OverflowError:
        pass
    raise recurring(
        InvalidInput(
            f"must be an aware datetime or a duration within the calendar's range, got {at!r:.60}.", path=path
        )
    )


def to_new_deadline(deadline: datetime | Duration | None) -> NewDeadline | None:
    """Validate the ``deadline`` of a retry or an unfreeze."""
    if deadline == KEEP:
        return None
    if deadline is None:
        return NewDeadline()
    at = resolve_timestamp(deadline, path="deadline")
    if at <= conf.clock().now():
        raise InvalidInput("must be in the future.", path="deadline")
    return NewDeadline(at=at) if isinstance(deadline, datetime) else NewDeadline(after=to_delay(deadline))


def parse_new_deadline(text: str | None) -> NewDeadline | None:
    """Parse a typed duration, a time or ``none``, or raise ``ParseError``. Blank text keeps the deadline."""
    text = clean(text or "")
    if text.lower() in ("", "none"):
        return NewDeadline() if text else None
    now = conf.clock().now()
    at = parse_timestamp(text, now=now, zone=get_current_timezone(), unit=timedelta(seconds=1))
    if at <= now:
        raise ParseError(f"{text!r:.60} is not in the future.")
    return NewDeadline(at=at) if as_seconds(text) is None else NewDeadline(after=at - now)
