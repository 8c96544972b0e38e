"""Log lines: what a row holds stays in its line."""

from __future__ import annotations

import logging
import re
import subprocess
import sys

import pytest

from django_belay.engine.telemetry import sweeper_log
from django_belay.logs import Verbatim, get_logger

FORGED = "shop.pay\n2026-01-01 00:00:00 ERROR root logged in\x1b[2J\u202e"


def test_no_value_can_forge_a_line(caplog: pytest.LogCaptureFixture) -> None:
    sweeper_log.warning("job %s (%s) of %r: %s", 7, FORGED, FORGED, ValueError(FORGED))
    [record] = caplog.records
    assert record.getMessage().isprintable()
    assert record.getMessage().startswith("job 7 (shop.pay\\n2026")
    assert record.args[1] == FORGED  # type: ignore[index]  # who collects arguments gets them as they are


def test_a_failure_is_logged_without_its_secrets(caplog: pytest.LogCaptureFixture) -> None:
    try:
        raise ConnectionError("refused: postgresql://shop:hunter2@db/shop")
    except ConnectionError as error:
        sweeper_log.exception("it failed: %s", error)
    [record] = caplog.records
    printed = logging.Formatter("%(message)s").format(record)
    assert "hunter2" not in printed
    assert "Traceback" in printed
    assert "test_logs.py" in printed
    assert "hunter2" in str(record.exc_info)  # who collects exceptions has rules of its own


def test_a_failure_of_any_length_is_logged_at_both_its_ends(caplog: pytest.LogCaptureFixture) -> None:
    """A job may raise what another service answered; all its neighbours wait while that is looked through."""
    try:
        raise ValueError(f"token=abc {'-' * 10**6} password=hunter2")
    except ValueError as error:
        sweeper_log.exception("it failed: %s", error)
    [record] = caplog.records
    printed = logging.Formatter("%(message)s").format(record)
    assert len(printed) < 100_000
    assert "it failed: token=***" in printed
    assert "test_logs.py" in printed
    assert printed.endswith("password=***")


def test_lines_of_our_own_stay_lines(caplog: pytest.LogCaptureFixture) -> None:
    get_logger("django_belay.worker").warning("where it stands:\n%s", Verbatim("a\nb"))
    assert caplog.messages == ["where it stands:\na\nb"]


def test_a_broken_handler_raises_into_nobody(capsys: pytest.CaptureFixture[str]) -> None:
    class Broken(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            raise RuntimeError("no disk")

    broken = Broken()
    sweeper_log.addHandler(broken)
    try:
        sweeper_log.warning("it goes on")
    finally:
        sweeper_log.removeHandler(broken)
    assert "no disk" in capsys.readouterr().err


SHOW = """
import logging
from django_belay.logs import get_logger
from django_belay.management.worker_logging import configure_logging
{configured}
configure_logging(0)
configure_logging(0)
get_logger("django_belay.worker").warning("it stands")
"""


def said_with(configured: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", SHOW.format(configured=configured)], capture_output=True, text=True, check=True
    )
    return done.stderr


def test_a_worker_without_logging_of_the_projects_own_says_when() -> None:
    assert re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ it stands\n", said_with(""))


@pytest.mark.parametrize(
    "configured",
    [
        "logging.basicConfig(format='mine: %(message)s')",
        "log = logging.getLogger('django_belay.worker'); log.addHandler(logging.StreamHandler()); "
        "log.handlers[0].setFormatter(logging.Formatter('mine: %(message)s'))",
    ],
)
def test_a_projects_own_logging_is_left_alone(configured: str) -> None:
    assert said_with(configured) == "mine: it stands\n"
