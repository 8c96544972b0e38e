"""The load test detects growing metrics and rejects inconclusive runs."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from dataclasses import replace

import pytest

from soak.load import Sample, check_stability, paused

pytestmark = pytest.mark.merge

STEADY = Sample(
    at_s=0, done=100, backlog=0, claim_ms=5, connections=9, table_mib=1, median_mib=50, max_mib=60
)
RUN = [STEADY] * 20


def test_stable_run_passes() -> None:
    assert check_stability(RUN) == []


@pytest.mark.parametrize(
    ("samples", "message"),
    [
        ([*RUN, *[replace(STEADY, median_mib=60)] * 8], "memory metric grew from 50.0 to 60.0"),
        ([*RUN, *[replace(STEADY, claim_ms=50)] * 8], "claim metric grew from 5.0 to 50.0"),
        ([*RUN, replace(STEADY, done=0)], "No job finished"),
        (RUN[:5], "Too few samples (5)"),
    ],
)
def test_unstable_or_inconclusive_run_fails(samples: list[Sample], message: str) -> None:
    assert [violation for violation in check_stability(samples) if message in violation]


def test_paused_process_continues_after_an_error() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        try:
            with suppress(ZeroDivisionError), paused([process.pid]):
                _pid, stopped = os.waitpid(process.pid, os.WUNTRACED)
                raise ZeroDivisionError
            process.communicate(timeout=10)
        finally:
            process.kill()
    assert os.WIFSTOPPED(stopped)
    assert process.returncode == 0


def test_paused_processes_continue_if_another_has_exited() -> None:
    first, victim, last = processes = [subprocess.Popen(["cat"], stdin=subprocess.PIPE) for _ in range(3)]
    try:
        with paused([process.pid for process in processes]):
            victim.kill()
            victim.communicate()
        for process in first, last:
            process.communicate(timeout=10)
    finally:
        for process in processes:
            process.kill()
    assert (first.returncode, last.returncode) == (0, 0)
