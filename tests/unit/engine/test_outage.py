"""Runs wait for the storage, and somebody hears of it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from django_belay.engine.context import outage
from django_belay.engine.context.outage import retry_during_outage
from django_belay.exceptions import Unavailable
from tests.unit.engine.factories import make_run


def failing(times: int, then: Callable[[], str] = lambda: "written") -> Callable[[], str]:
    """An operation that works once the storage is there again."""
    left = iter(range(times))

    def operation() -> str:
        if next(left, None) is not None:
            raise Unavailable("no room")
        return then()

    return operation


def test_runs_that_wait_say_so_once_for_all(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Both at one level: who is told of an outage is told of its end."""
    caplog.set_level("WARNING", "django_belay")
    monkeypatch.setattr(outage, "LOG_AFTER_S", 0.0)

    def inner() -> str:
        return retry_during_outage(make_run(), failing(2), timeout_s=10)

    assert retry_during_outage(make_run(), failing(2, then=inner), timeout_s=10) == "written"
    assert [record.getMessage() for record in caplog.records] == [
        "running jobs wait for the storage: no room",
        "no running job waits for the storage any more",
    ]


def test_a_moment_is_not_worth_a_line(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "django_belay")
    assert retry_during_outage(make_run(), failing(1), timeout_s=10) == "written"
    assert not caplog.records
