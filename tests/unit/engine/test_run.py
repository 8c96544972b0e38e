"""Interrupts and timeouts, which are raised only while a run is in user code."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable
from multiprocessing import Pipe
from pathlib import Path

import pytest

from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.run import Run
from django_belay.engine.worker import timeouts
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.exceptions import LeaseLost, Timeout
from tests.unit.engine.factories import NOW, make_definition, make_job, make_run


@pytest.fixture(autouse=True)
def fast_watchdog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "RESEND_S", 0.05)
    monkeypatch.setattr(timeouts, "IDLE_WAIT_S", 0.05)


def in_thread(body: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=body, daemon=True)
    thread.start()
    return thread


def spin_until(condition: Callable[[], bool], timeout_s: float = 10.0) -> bool:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
    return True


def test_first_run_is_detected_by_started_at() -> None:
    """The attempt number is not enough, because a snooze does not consume an attempt."""
    assert make_run(attempt=1, started_at=NOW).is_first
    assert not make_run(attempt=1, started_at=NOW.replace(year=2029)).is_first


def test_interrupt_stops_user_code_at_once() -> None:
    run, inside, caught = make_run(), threading.Event(), []

    def body() -> None:
        try:
            run.begin()
            inside.set()
            spin_until(lambda: False)
        except Timeout as error:
            caught.append(error)
        finally:
            run.end()

    thread = in_thread(body)
    assert inside.wait(5)
    assert run.interrupt(Timeout)
    thread.join(5)
    assert len(caught) == 1


def test_interrupt_is_deferred_during_engine_code() -> None:
    run, inside, go, trace = make_run(), threading.Event(), threading.Event(), []

    def body() -> None:
        try:
            run.begin()
            with run.engine():
                inside.set()
                go.wait(5)
                spin_until(lambda: False, 0.05)
                trace.append("engine code ended")
            trace.append("user code")
        except LeaseLost:
            trace.append("lost")
        finally:
            run.end()

    thread = in_thread(body)
    assert inside.wait(5)
    run.interrupt(LeaseLost)
    go.set()
    thread.join(5)
    assert trace == ["engine code ended", "lost"]


def test_interrupt_before_the_start_is_raised_at_the_start() -> None:
    run = make_run()
    assert run.interrupt(LeaseLost)
    with pytest.raises(LeaseLost):
        run.begin()
    run.end()


def test_finished_run_cannot_be_interrupted() -> None:
    run = make_run()
    run.begin()
    run.end()
    assert not run.interrupt(Timeout)


def test_caught_interrupt_is_raised_again_on_entering_engine() -> None:
    run, inside, trace = make_run(), threading.Event(), []

    def body() -> None:
        run.begin()
        try:
            inside.set()
            spin_until(lambda: False)
        except BaseException:
            trace.append("swallowed")
        try:
            with run.engine():
                trace.append("never")
        except Timeout:
            trace.append("again")
        run.end()

    thread = in_thread(body)
    assert inside.wait(5)
    run.interrupt(Timeout)
    thread.join(5)
    assert trace == ["swallowed", "again"]


def test_interrupts_never_leak_out_of_their_run() -> None:
    """Code that runs after ``Run.end()`` is not interrupted, regardless of timing."""
    for _ in range(300):
        run, inside, leaked = make_run(), threading.Event(), []

        def body(run: Run = run, inside: threading.Event = inside, leaked: list[bool] = leaked) -> None:
            try:
                run.begin()
                inside.set()
                for _ in range(20):
                    with run.engine():
                        pass
            except Timeout:
                pass
            finally:
                run.end()
            try:
                spin_until(lambda: False, 0.0005)
            except Timeout:
                leaked.append(True)

        thread = in_thread(body)
        inside.wait(5)
        run.interrupt(Timeout)
        thread.join(5)
        assert not leaked


def test_traced_code_runs_after_an_interrupt() -> None:
    """Debuggers and coverage tools trace functions, which must not hang."""
    code = """
import sys
from django_belay.exceptions import Timeout
from tests.unit.engine.factories import make_run

run = make_run()
try:
    run.begin()
    run.interrupt(Timeout)
    while True:
        pass
except Timeout:
    run.end()
sys.settrace(lambda *_event: None)
(lambda: None)()
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=30)


def test_watchdog_counts_run_as_stuck_after_grace_period() -> None:
    watchdog, run = Watchdog(grace_s=0.02), make_run()
    inside, go, caught = threading.Event(), threading.Event(), []

    def body() -> None:
        try:
            run.begin()
            with run.engine():  # Interrupts are deferred here, so the run cannot stop.
                inside.set()
                go.wait(20)
        except Timeout as error:
            caught.append(error)
        finally:
            run.end()

    thread = in_thread(body)
    assert inside.wait(5)
    watchdog.add(run, 0.02)
    assert spin_until(lambda: watchdog.run_once() is None and watchdog.stuck == 1, 5)
    go.set()
    thread.join(5)
    assert (len(caught), watchdog.stuck) == (1, 0)


def test_watchdog_interrupts_even_if_grace_period_has_passed() -> None:
    """The grace period may be zero, and a job that holds the GIL also delays the watchdog."""
    watchdog, run, caught = Watchdog(grace_s=0.0), make_run(), []

    def body() -> None:
        try:
            run.begin()
            spin_until(lambda: False)
        except Timeout as error:
            caught.append(error)
        finally:
            run.end()

    thread = in_thread(body)
    watchdog.add(run, 0.02)
    assert spin_until(lambda: watchdog.run_once() is None and run.has_ended, 5)
    thread.join(5)
    assert len(caught) == 1


def test_watchdog_kills_isolated_job_with_zero_grace_period() -> None:
    run = IsolatedRun(make_job(), make_definition(lambda: None), claimed_at=NOW)
    killed = threading.Event()
    ours, theirs = Pipe()
    with ours, theirs:
        run.attach(ours.send, killed.set)
        watchdog = Watchdog(grace_s=0.0)
        watchdog.add(run, 0.0)
        assert spin_until(lambda: watchdog.run_once() is None and killed.is_set(), 5)
        assert (theirs.recv().partition(":")[0], watchdog.stuck) == ("Timeout", 0)


def test_watchdog_frees_finished_runs_before_their_deadline() -> None:
    """Otherwise, the inputs of many short jobs with long timeouts would fill the memory."""

    class Input(dict[str, int]):
        """A dictionary that supports weak references."""

    watchdog, inputs = Watchdog(grace_s=15), []
    for _ in range(3000):
        run = make_run(input=Input())
        inputs.append(weakref.ref(run.job.input))
        watchdog.add(run, 3600.0)
        run.end()
    assert sum(ref() is not None for ref in inputs) < 1500


def test_leases_are_renewed_for_the_timeout_and_the_grace() -> None:
    watchdog = Watchdog(grace_s=15)
    assert watchdog.renew_for_s(300) == 315
    assert watchdog.renew_for_s(None) is None


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_cannot_reach_the_engine(tmp_path: Path) -> None:
    """A forked process shares its parent's connections, and must exit instead of finishing the job."""
    run, output = make_run(), tmp_path / "told"
    if not (pid := os.fork()):
        try:
            with run.engine():
                output.write_text("reached")
        except RuntimeError as error:
            output.write_text(str(error))
        finally:
            run.exit_if_forked()
            os._exit(99)
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 1
    assert "forked" in output.read_text()
    run.exit_if_forked()  # This has no effect in the original process.
