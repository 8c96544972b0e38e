"""Runs wait for the storage, and somebody hears of it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from django_belay.engine.context import outage
from django_belay.engine.context.outage import persist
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
    monkeypatch.setattr(outage, "SAY_AFTER_S", 0.0)

    def inner() -> str:
        return persist(make_run(), failing(2), for_s=10)

    assert persist(make_run(), failing(2, then=inner), for_s=10) == "written"
    assert [record.getMessage() for record in caplog.records] == [
        "running jobs wait for the storage: no room",
        "no running job waits for the storage any more",
    ]


def test_a_moment_is_not_worth_a_line(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "django_belay")
    assert persist(make_run(), failing(1), for_s=10) == "written"
    assert not caplog.records
