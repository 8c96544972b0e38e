"""Running jobs retry storage calls during an outage and log that they are waiting."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from django_belay.engine import outage
from django_belay.engine.outage import retry_during_outage
from django_belay.exceptions import Unavailable
from tests.unit.engine.factories import make_run


def failing(times: int, then: Callable[[], str] = lambda: "written") -> Callable[[], str]:
    """Return an operation that raises ``Unavailable`` the given number of times and then calls ``then``."""
    remaining = iter(range(times))

    def operation() -> str:
        if next(remaining, None) is not None:
            raise Unavailable("disk full")
        return then()

    return operation


def test_outage_is_logged_once_for_all_waiting_jobs(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Recovery is logged at the same level as the outage."""
    caplog.set_level("WARNING", "django_belay")
    monkeypatch.setattr(outage, "LOG_AFTER_S", 0.0)

    def inner() -> str:
        return retry_during_outage(make_run(), failing(2), timeout_s=10)

    assert retry_during_outage(make_run(), failing(2, then=inner), timeout_s=10) == "written"
    assert [record.getMessage() for record in caplog.records] == [
        "Storage is unavailable; running jobs are waiting for it: disk full",
        "Running jobs are no longer waiting for storage.",
    ]


def test_brief_outage_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "django_belay")
    assert retry_during_outage(make_run(), failing(1), timeout_s=10) == "written"
    assert not caplog.records
