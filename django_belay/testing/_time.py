"""Simulate time, run schedules and override ``BELAY`` settings in tests."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.test import override_settings

from django_belay import schedules
from django_belay.db import storage_for_client
from django_belay.engine.clock import SystemClock
from django_belay.exceptions import ConfigurationError
from django_belay.handles import JobHandle
from django_belay.testing.clock import SimClock

_clocks: list[SimClock] = []


class override_belay(override_settings):  # noqa: N801 - reads like override_settings
    """Override individual keys of ``BELAY`` and keep the rest, as in ``override_belay(MAX_ATTEMPTS=1)``.

    Like ``override_settings``, this is a context manager and a decorator for functions and test classes.
    """

    def __init__(self, **changes: Any) -> None:
        super().__init__()
        self._changes = changes

    def enable(self) -> None:
        # Merge here rather than in __init__(), to keep a simulated clock that was enabled in between.
        self.options = {"BELAY": self._merged()}
        super().enable()

    def decorate_class[T: type](self, cls: T) -> T:
        self.options = {"BELAY": self._merged()}
        return super().decorate_class(cls)

    def _merged(self) -> dict[str, Any]:
        return {**getattr(settings, "BELAY", {}), **self._changes}


@contextmanager
def simulated_time(start: datetime | None = None) -> Iterator[SimClock]:
    """Return a context manager that freezes django_belay's clock and yields it as a ``SimClock``.

    The clock controls retry delays, sleeps, deadlines, leases, schedules, rate limits and uniqueness
    windows. It does not affect Django's ``timezone.now()``.

    Args:
        start: The initial time. Defaults to now, so that it agrees with ``timezone.now()`` at first.
    """
    clock = SimClock(start or _real_now())
    _clocks.append(clock)
    try:
        with override_belay(CLOCK=f"{__name__}.current_clock"):
            yield clock
    finally:
        _clocks.remove(clock)


def current_clock() -> SimClock:
    """Return the innermost simulated clock. ``simulated_time()`` points ``BELAY["CLOCK"]`` here."""
    if not _clocks:
        raise ConfigurationError(
            f'BELAY["CLOCK"] is set to {__name__}.current_clock outside simulated_time(). Remove the '
            "setting and use simulated_time() or the belay_clock fixture."
        )
    return _clocks[-1]


def _real_now() -> datetime:
    now = SystemClock().now()
    return now + timedelta(microseconds=-now.microsecond % 1000)  # The journal stores whole milliseconds.


class Crons:
    """A scheduler that a test triggers manually, for both stored schedules and those in the settings.

    Create it before advancing the clock, because it ignores earlier slots.
    """

    def __init__(self) -> None:
        self._scheduler = schedules.make_scheduler(storage_for_client().storage)
        self._scheduler.skip_first_runs()
        self._scheduler.fire_due()

    def fire(self) -> list[JobHandle]:
        """Enqueue the jobs that have become due, subject to ``catch_up``, and return their handles."""
        return [JobHandle.of_inserted(fired.inserted) for fired in self._scheduler.fire_due()]
