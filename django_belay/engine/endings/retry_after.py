"""Read the delay of a ``RetryAfter``, which is usually the value of a ``Retry-After`` header."""

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime

from django_belay.contract.job import Job
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import RetryAfter
from django_belay.parsing.durations import Duration, as_seconds

MAX_DELAY = timedelta(days=366)
_REPORTED = "_belay_reported"
#: A larger number in a ``RetryAfter`` is a Unix time. As a delay, it would be over 31 years.
_MIN_UNIX_TIME = 10**9
#: A comma, except the one after the weekday of an HTTP date.
_SEPARATOR = re.compile(r"(?<!mon|tue|wed|thu|fri|sat|sun|day),", re.I)


def read_delays(request: RetryAfter, job: Job, now: datetime) -> list[timedelta]:
    """Return the delays in a request. A header that was sent twice has two, separated by a comma."""
    value = request.delay
    if value is None or (isinstance(value, str) and not value.strip()):
        return []
    parts = _SEPARATOR.split(value) if isinstance(value, str) and as_seconds(value) is None else [value]
    if len(parts) > 1:
        with suppress(ValueError):  # An ISO time can have a decimal comma.
            parts = [datetime.fromisoformat(str(value)).isoformat()]
    delays = _read_each(parts, now)
    if len(delays) < len(parts):  # The commas may belong to one date.
        delays = _read_each([value], now) or delays
    # The step's limit, the step and the job each read the request.
    if not delays and not vars(request).get(_REPORTED):
        vars(request)[_REPORTED] = True
        message = "Job %s (%s) raised RetryAfter with the unreadable value %.60r; using the backoff."
        worker_log.warning(message, job.id, job.kind, value, extra=job_log_fields(job))
    return delays


def _read_each(values: Sequence[Duration | datetime], now: datetime) -> list[timedelta]:
    """Return the delays of the values that can be read."""
    delays = []
    for value in values:
        with suppress(TypeError, ValueError, OverflowError):
            delays.append(_read_delay(value, now))
    return delays


def _read_delay(value: Duration | datetime, now: datetime) -> timedelta:
    if isinstance(value, datetime):
        return as_delay(value.astimezone(UTC) - now)
    if isinstance(value, timedelta):
        return as_delay(value)
    with suppress(ValueError):
        if (number := float(value)) > _MIN_UNIX_TIME:
            seconds = number / 1000 if number > 1000 * _MIN_UNIX_TIME else number
            return as_delay(seconds - now.timestamp())
    with suppress(ValueError):
        return as_delay(value)
    text = str(value).strip()
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = parsedate_to_datetime(text)
    return as_delay(moment.replace(tzinfo=moment.tzinfo or UTC) - now)


def as_delay(value: Duration) -> timedelta:
    if isinstance(value, timedelta):
        return min(max(value, timedelta(0)), MAX_DELAY)
    seconds = as_seconds(value)
    if seconds is None:
        seconds = float(value)  # Such as infinity, a Decimal or "-1".
    if math.isnan(seconds):
        raise ValueError("The backoff delay must not be NaN.")
    return timedelta(seconds=min(max(seconds, 0.0), MAX_DELAY.total_seconds()))
