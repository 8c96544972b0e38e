"""Parse cron expressions and calculate their slots, the UTC minutes at which they are due (§8.5).

An expression is an alias such as ``@daily``, or five fields: minute, hour, day of the month, month and day of
the week. Each field is ``*`` or a list of numbers and ranges, and ``*`` and ranges can have a step. Months
and weekdays can use English names, whose ranges can wrap around, as in ``SAT-SUN``. The day of the month can
list ``L``, the month's last day. Seconds, years, ``W``, ``#``, ``?`` and ``@reboot`` are not supported.

As in crontab(5), a date must match both day fields if one of them starts with ``*``, and otherwise either of
them. ``&`` before the day of the week also requires both. Stored rows follow the rule in ``legacy.py``.

When the time zone's UTC offset changes, as for daylight saving time:

* A fixed time (no ``*`` or step in the minute or hour) runs once per local day. A skipped time runs in the
  first minute after the change, and a repeated time runs only at its first occurrence.
* Any other schedule runs at every actual minute whose local time matches.

An expression such as ``@every 1h30m`` is an interval.

Intervals, ``&`` and ``L`` are extensions. They are stored as written, so that a scheduler that does not know them
finds the expression invalid. ``28-31`` in place of ``L`` would make it enqueue jobs on the wrong days.
"""

import re
import reprlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Literal, TypeAlias

from cronsim import CronSim, CronSimError

from django_belay.exceptions import InvalidCron
from django_belay.parsing import ParseError, clean, parse_duration, parse_zone
from django_belay.parsing.cron import wall_clock

CRON_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

#: The maximum length of an expression. Listing all 60 minutes takes only 169 characters.
MAX_EXPRESSION = 500
#: A slot counts as on time for this long, regardless of the scheduler's interval.
ON_TIME = timedelta(minutes=1)

_INTERVAL_PREFIX = "@every"
_LAST_DAY = "L"

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNIT_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_MIN_INTERVAL, _MAX_INTERVAL = timedelta(milliseconds=100), timedelta(days=3650)

CatchUp: TypeAlias = Literal["latest", "all", "none"]

CATCH_UP: tuple[CatchUp, ...] = ("latest", "all", "none")

#: Missed slots older than this are not caught up.
MAX_AGE = timedelta(days=7)
#: The maximum number of missed slots per schedule that the ``all`` policy enqueues.
MAX_CAUGHT_UP = 100

_SYNTAX_HINT = (
    "Use five fields (minute, hour, day of the month, month, day of the week) containing *, numbers, "
    f"ranges, lists or steps such as */5 or 8-18/2. {_LAST_DAY} is the last day of the month. "
    f"Or use one of {', '.join(CRON_ALIASES)}, or an interval such as @every 90s."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Field:
    """The valid values of a cron field. The first of ``names`` has the value ``first_named``."""

    name: str
    minimum: int
    maximum: int
    names: tuple[str, ...] = ()
    first_named: int = 0
    has_last_day: bool = False

    @property
    def all_values(self) -> range:
        """The values that ``*`` matches. Weekday 7 is left out because it is an alias for Sunday (0)."""
        return range(self.minimum, min(self.maximum, 6) + 1 if self.maximum == 7 else self.maximum + 1)

    @property
    def range_label(self) -> str:
        names = f" or {self.names[0]:.3}-{self.names[-1]:.3}" if self.names else ""
        return f"{self.minimum}-{self.maximum}{names}"


_MONTHS = (
    "JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE", "JULY", "AUGUST", "SEPTEMBER", "OCTOBER",
    "NOVEMBER", "DECEMBER",
)  # fmt: skip
_DAYS = ("SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY")
_FIELDS = (
    _Field(name="minute", minimum=0, maximum=59),
    _Field(name="hour", minimum=0, maximum=23),
    _Field(name="day of the month", minimum=1, maximum=31, has_last_day=True),
    _Field(name="month", minimum=1, maximum=12, names=_MONTHS, first_named=1),
    _Field(name="day of the week", minimum=0, maximum=7, names=_DAYS),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """A validated cron expression with its time zone.

    Attributes:
        expression: The original expression.
        zone: The time zone in which the expression is evaluated.
        is_fixed: Whether the expression lists fixed times of day, which each run once per local day.
        is_local: Whether the expression leaves out some hours or days, so that its time zone matters.
    """

    expression: str
    zone: tzinfo
    is_fixed: bool
    is_local: bool
    # The expression normalized for cronsim.
    normalized: str = field(repr=False)

    def after(self, timestamp: datetime) -> Iterator[datetime]:
        """Iterate over the scheduled times after a timestamp, oldest first."""
        if self.is_fixed:
            return wall_clock.fixed_after(self.normalized, self.zone, timestamp)
        return wall_clock.matching(self.normalized, self.zone, timestamp, reverse=False)

    def until(self, timestamp: datetime) -> Iterator[datetime]:
        """Iterate over the scheduled times at or before a timestamp, newest first."""
        if self.is_fixed:
            return wall_clock.fixed_until(self.normalized, self.zone, timestamp)
        return wall_clock.matching(self.normalized, self.zone, timestamp, reverse=True)


@dataclass(frozen=True, slots=True)
class Interval:
    """A schedule whose slots are the multiples of ``every`` since the Unix epoch."""

    every: timedelta

    def after(self, timestamp: datetime) -> Iterator[datetime]:
        """Iterate over the scheduled times after a timestamp, oldest first."""
        return self._iterate((timestamp - _EPOCH) // self.every + 1, 1)

    def until(self, timestamp: datetime) -> Iterator[datetime]:
        """Iterate over the scheduled times at or before a timestamp, newest first."""
        return self._iterate((timestamp - _EPOCH) // self.every, -1)

    def _iterate(self, index: int, step: int) -> Iterator[datetime]:
        with suppress(OverflowError):
            while True:
                yield _EPOCH + index * self.every
                index += step


def _parse_interval(text: str) -> Interval:
    """Parse an ``@every`` expression. Raise ``InvalidCron`` if it is invalid."""
    try:
        every = parse_duration(text[len(_INTERVAL_PREFIX) :].lstrip(), unit=None)
    except ParseError as error:
        problem = f"{error} "
    else:
        if _MIN_INTERVAL <= every <= _MAX_INTERVAL:
            return Interval(every)
        problem = ""
    raise InvalidCron(
        f"Invalid interval {text!r:.80}. {problem}Use a duration from 100ms to 3650d, such as '@every 90s'."
    )


def to_expression(value: str | timedelta) -> str:
    """Convert a ``timedelta`` to an ``@every`` expression, to the millisecond. Return a string unchanged."""
    if not isinstance(value, timedelta):
        return value
    total_ms = round(value / timedelta(milliseconds=1))
    text, rest_ms = "", abs(total_ms)
    for unit, size in _UNIT_MS.items():
        amount, rest_ms = divmod(rest_ms, size)
        if amount:
            text += f"{amount}{unit}"
    return f"{_INTERVAL_PREFIX} {'-' if total_ms < 0 else ''}{text or '0s'}"


@lru_cache(maxsize=1024)
def parse_schedule(expression: str, timezone: str | None = None) -> Schedule | Interval:
    """Parse an expression in an IANA time zone (default UTC). Raise ``InvalidCron`` if it is invalid."""
    if isinstance(expression, str) and (text := clean(expression)).lower().startswith(_INTERVAL_PREFIX):
        find_zone(timezone)
        return _parse_interval(text)
    texts = split_fields(expression)
    needs_both_days = texts[2].startswith("*") or texts[4].startswith(("*", wall_clock.BOTH_DAYS))
    texts[4] = texts[4].removeprefix(wall_clock.BOTH_DAYS)
    values = [_parse_field(field, text, expression) for field, text in zip(_FIELDS, texts, strict=True)]
    *fields, weekdays = (_normalize_field(text, numbers) for text, numbers in zip(texts, values, strict=True))
    try:
        CronSim(" ".join([*fields, "*" if needs_both_days else weekdays]), datetime(2000, 1, 1))
    except CronSimError:
        raise InvalidCron(
            f"Cron expression {_short_repr(expression)} would never run: "
            f"none of its months has day {texts[2]}."
        ) from None
    return Schedule(
        expression=expression,
        zone=find_zone(timezone),
        is_fixed=_is_fixed(texts, values),
        is_local=_is_local(values),
        normalized=" ".join([*fields, wall_clock.BOTH_DAYS + weekdays if needs_both_days else weekdays]),
    )


def find_ambiguous_fields(expression: str) -> list[str] | None:
    """Return an expression's fields if its days depend on whether a field such as ``*/2`` is a restriction.

    Schedulers disagree about that. The result is ``None`` for any other text, even if it is invalid.
    """
    if not isinstance(expression, str) or "*" not in expression:
        return None
    try:
        texts = split_fields(expression)
        days, weekdays = texts[2], texts[4]
        if "*" in (days, weekdays) or "*" not in (days[0], weekdays[0]):
            return None
        day_numbers = _parse_field(_FIELDS[2], days, expression)
        weekday_numbers = _parse_field(_FIELDS[4], weekdays, expression)  # This rejects "&".
    except InvalidCron:
        return None
    is_daily = day_numbers >= set(_FIELDS[2].all_values) and len({day % 7 for day in weekday_numbers}) == 7
    return None if is_daily else texts


def require_both_days(expression: str) -> str:
    """Add ``&`` to an ambiguous expression, so that no scheduler can run it on other days than crontab(5)."""
    texts = find_ambiguous_fields(expression)
    return " ".join([*texts[:4], wall_clock.BOTH_DAYS + texts[4]]) if texts else expression


class Timetable:
    """Finds the slots on both sides of a time. It remembers the last pair, which is right until its second slot."""

    def __init__(self, schedule: Schedule | Interval) -> None:
        self._schedule = schedule
        self._pair: tuple[datetime | None, datetime | None] = None, None

    def around(self, timestamp: datetime) -> tuple[datetime | None, datetime | None]:
        """Return the last slot at or before a timestamp, and the first one after it."""
        previous, following = pair = self._pair
        if previous is None or following is None or not previous <= timestamp < following:
            pair = next(self._schedule.until(timestamp), None), next(self._schedule.after(timestamp), None)
            self._pair = pair
        return pair


@lru_cache(maxsize=16_384)
def get_timetable(expression: str, timezone: str | None) -> Timetable:
    """Return the shared timetable of an expression. Each health check needs that of every schedule."""
    return Timetable(parse_schedule(expression, timezone))


def due_slots(
    schedule: Schedule | Interval,
    *,
    since: datetime,
    on_time_since: datetime,
    now: datetime,
    catch_up: CatchUp,
) -> list[datetime]:
    """Return the scheduled times (slots) to enqueue now, oldest first.

    Args:
        since: The newest slot already handled. Only later slots are considered.
        on_time_since: Slots after this time are always included. Earlier slots count as missed, as
            do all but the newest slot of an interval, so that a short interval does not fire in bursts.
        catch_up: The policy for missed slots. ``all`` includes the newest ``MAX_CAUGHT_UP``, ``latest``
            includes the newest unless another slot is on time, and ``none`` skips them.
    """
    since = max(since, now - MAX_AGE)
    if isinstance(schedule, Interval):
        on_time_since = max(on_time_since, now - schedule.every)
    on_time: list[datetime] = []
    missed: list[datetime] = []
    for slot in schedule.until(now):
        if slot <= since:
            break
        if slot > on_time_since:
            on_time.append(slot)
        elif len(missed) < {"all": MAX_CAUGHT_UP, "latest": 0 if on_time else 1, "none": 0}[catch_up]:
            missed.append(slot)
        else:
            break
    return [*reversed(missed), *reversed(on_time)]


def find_zone(timezone: str | None) -> tzinfo:
    """Return the named time zone, or UTC for ``None``. Raise ``InvalidCron`` if the name is unknown."""
    if timezone is None:
        return UTC
    if not isinstance(timezone, str):
        raise InvalidCron(f"Unknown time zone {_short_repr(timezone)}. Use a name such as 'Europe/Berlin'.")
    try:
        return parse_zone(timezone)
    except ParseError as error:
        raise InvalidCron(str(error)) from None


def _syntax_error(expression: object, problem: str) -> InvalidCron:
    return InvalidCron(f"Invalid cron expression {_short_repr(expression)}: {problem}. {_SYNTAX_HINT}")


def split_fields(expression: object) -> list[str]:
    if not isinstance(expression, str):
        raise _syntax_error(expression, "expected a string")
    if len(expression) > MAX_EXPRESSION:
        raise _syntax_error(
            expression, f"expected at most {MAX_EXPRESSION} characters, got {len(expression):,}"
        )
    text = clean(expression)
    if text.startswith("@"):
        text = CRON_ALIASES.get(text.lower(), text)
    if text.startswith("@"):
        raise _syntax_error(expression, "unknown alias")
    texts = re.findall(r"[^ \t\u00a0]+", re.sub(r", +", ",", text.upper()))
    if len(texts) != len(_FIELDS):
        raise _syntax_error(expression, f"expected 5 fields, got {len(texts)}")
    return texts


def _is_local(values: Sequence[frozenset[int]]) -> bool:
    _minutes, hours, days, months, weekdays = values
    kept = hours, days, months, {weekday % 7 for weekday in weekdays}
    return not all(numbers >= set(one.all_values) for one, numbers in zip(_FIELDS[1:], kept, strict=True))


def _parse_field(field: _Field, text: str, expression: str) -> frozenset[int]:
    numbers: set[int] = set()
    for item in text.split(","):
        try:
            numbers.update(_parse_item(field, item))
        except ValueError as error:
            raise _syntax_error(
                expression, f"in the {field.name} field {_short_repr(text)}, {error}"
            ) from None
    return frozenset(numbers)


def _parse_item(field: _Field, item: str) -> Sequence[int]:
    """Return the values matched by one comma-separated item. Raise ``ValueError`` if it is invalid."""
    if field.has_last_day and item == _LAST_DAY:
        return [CronSim.LAST]
    base, has_step, step = item.partition("/")
    low, is_range, high = base.partition("-")
    values: Sequence[int]
    if base == "*":
        values = field.all_values
    elif is_range:
        first, last = _parse_number(field, low), _parse_number(field, high)
        values = range(first, last + 1)
        if not values:
            # A range of numbers such as 5-1 may be a reversed 1-5.
            if not (high.isalpha() or (field.names is _DAYS and last == 0)):
                raise ValueError(f"the range {base} starts after it ends")
            values = [*range(first, field.all_values.stop), *range(field.minimum, last + 1)]
    elif has_step:
        raise ValueError(f"{item} has a step without a range (try {base}-{field.all_values[-1]}/{step})")
    else:
        values = range(_parse_number(field, low), _parse_number(field, low) + 1)
    return values[:: _parse_step(field, step)] if has_step else values


def _parse_number(field: _Field, text: str) -> int:
    for number, name in enumerate(field.names, field.first_named):
        if len(text) >= 3 and name.startswith(text):
            return number
    if not (
        text.isascii() and text.isdigit() and len(text) <= 2 and field.minimum <= int(text) <= field.maximum
    ):
        raise ValueError(f"{_short_repr(text)} is not in the range {field.range_label}")
    return int(text)


def _parse_step(field: _Field, text: str) -> int:
    size = len(field.all_values)
    if not (text.isascii() and text.isdigit() and len(text) <= 2 and 1 <= int(text) <= size):
        raise ValueError(f"the step {_short_repr(text)} is not in the range 1-{size}")
    return int(text)


def _normalize_field(text: str, numbers: frozenset[int]) -> str:
    """Expand a field to a list of numbers for cronsim, unless it is exactly ``*``."""
    if text == "*":
        return text
    return ",".join(_LAST_DAY if number == CronSim.LAST else str(number) for number in sorted(numbers))


def _is_fixed(texts: list[str], values: list[frozenset[int]]) -> bool:
    """Return whether the minute and hour fields list specific values, with no ``*``, step or full range."""
    return all(
        "*" not in text and "/" not in text and len(numbers) < len(field.all_values)
        for field, text, numbers in zip(_FIELDS[:2], texts, values, strict=False)
    )


_REPR = reprlib.Repr()
_REPR.maxstring = _REPR.maxother = 80
_short_repr = _REPR.repr
