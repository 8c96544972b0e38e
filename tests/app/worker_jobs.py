"""Jobs for tests with real workers.

They communicate with the test through files in the ``BELAY_TEST_SITE`` directory.
"""

from __future__ import annotations

import ctypes
import os
import signal
import time
from datetime import datetime, timedelta
from pathlib import Path

from django_belay import Cost, batches, job
from django_belay.engine.clock import SystemClock


def site() -> Path:
    return Path(os.environ["BELAY_TEST_SITE"])


def note(name: str, line: str) -> str:
    with (site() / name).open("a") as file:
        file.write(line + "\n")
    return line


def await_file(name: str, timeout_s: float = 60.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not (site() / name).exists():
        if time.monotonic() > deadline:
            raise TimeoutError(name)
        time.sleep(0.01)


class LeapingClock(SystemClock):
    """A clock that runs ahead by the number of seconds in the file ``leap``."""

    def now(self) -> datetime:
        leap = site() / "leap"
        return super().now() + timedelta(seconds=float(leap.read_text() or 0) if leap.exists() else 0)


@job(queue="work", backoff=[0.1])
def marks(ctx, name: str) -> str:
    """Write down the job ID, attempt and process ID."""
    note(name, f"{ctx.id}:{ctx.attempt}:{os.getpid()}")
    return name


@job(queue="work", backoff=[0.1])
def holds(ctx, name: str) -> str:
    """Run until the test calls ``site.release(name)``."""
    note(f"{name}.started", f"{ctx.id}:{ctx.attempt}:{os.getpid()}")
    await_file(f"{name}.go")
    return name


@job(queue="work", backoff=[0.1])
def runs_steps(ctx, name: str, count: int, hold_at: int = -1) -> int:
    """Run ``count`` steps that each write a line. Wait for the test before step ``hold_at``."""
    total = 0
    for number in range(count):
        if number == hold_at:
            note(f"{name}.started", f"{ctx.id}:{ctx.attempt}:{os.getpid()}")
            await_file(f"{name}.go")
        total += ctx.step(f"s{number}", record_effect, name, number, cost=Cost(usd="0.01"))
    return total


def record_effect(name: str, number: int) -> int:
    note(f"{name}.effects", str(number))
    return number


@job(queue="work")
def stays_in_step(ctx) -> None:
    ctx.step("upload", lambda: [time.sleep(0.05) for _ in range(2400)])


@job(queue="work", backoff=[0.1])
def holds_gil(ctx, seconds: int) -> None:
    """Sleep while holding the GIL, which ``PyDLL`` calls do not release."""
    ctypes.PyDLL(None).sleep(seconds)


@job(queue="work", backoff=[0.1], max_attempts=3)
def crashes(ctx, name: str, times: int) -> int:
    """Kill the process on the first ``times`` attempts."""
    note(name, str(ctx.attempt))
    if ctx.attempt <= times:
        os.kill(os.getpid(), signal.SIGKILL)
    return ctx.attempt


@job(queue="work", backoff=[0.05], max_attempts=2, timeout=2)
def times_out(ctx, name: str) -> None:
    note(name, str(ctx.attempt))
    await_file(f"{name}.never")


@job(queue="work", max_attempts=1, timeout=2)
def ignores_interrupts(ctx, name: str) -> None:
    """Ignore interrupts until the test calls ``site.release(name)``."""
    note(f"{name}.started", str(os.getpid()))
    while not (site() / f"{name}.go").exists():
        try:
            await_file(f"{name}.go")
        except BaseException:
            continue


@job(queue="work", backoff=[0.1])
def totals(ctx, name: str, batch_id: str) -> dict[str, int]:
    """Write a line and return the batch's counts, as its ``on_complete`` job."""
    note(name, f"{ctx.id}:{ctx.attempt}")
    progress = batches.get(batch_id).progress()
    return {"total": progress.total, "succeeded": progress.succeeded, "failed": progress.failed}


@job(queue="work", max_attempts=1)
def breaks(ctx) -> None:
    raise ValueError("broken on purpose")


@job(queue="work")
def emits_numbers(ctx, count: int) -> int:
    for number in range(count):
        ctx.emit(number)
    return count


@job(queue="work", max_attempts=1)
def leaks_settings(ctx) -> None:
    """Raise an error that includes the settings, as a careless library might."""
    from django.conf import settings

    from django_belay import conf

    raise ConnectionError(f"no connection with {settings.DATABASES}", conf.get(), conf.worker_options())


@job(queue="work")
def calls_api(tenant: str) -> None:
    note(tenant, str(time.time()))


@job(queue="work")
async def calls_api_async(tenant: str) -> None:
    note(tenant, str(time.time()))
