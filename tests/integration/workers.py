"""Helpers that start real workers on the test database and wait for their effects."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
from django.conf import settings
from django.db import connections, transaction
from django.test import override_settings

from django_belay.exceptions import Unavailable
from django_belay.storage.journal.rpc.directory import JournalDirectory
from tests.prerequisites import ROOT

#: Short intervals for tests. The lease is long enough to survive pauses on a busy machine.
FAST = {
    "QUEUES": {"work": 20},
    "LEASE_TTL": 2,
    "BUSY_POLL": 0.01,
    "IDLE_POLL": 0.1,
    "SWEEP_INTERVAL": 0.2,
    "SYNC_INTERVAL": 0.2,
    "SHUTDOWN_GRACE": 5,
}
#: Overrides for intervals that have no setting, by path within ``django_belay``. The test app applies them.
FAST_CONSTANTS = {"engine.supervisor.main.CHECK_S": 0.2, "engine.supervisor.main.TICK_S": 0.1}


def eventually(condition: Callable[[], Any], *, timeout_s: float = 60.0, what: object = "") -> Any:
    """Poll ``condition`` and return its first truthy result.

    A costly condition is polled less often, to leave the CPU to the processes that it waits for.
    On timeout, the failure message includes ``what``, or its result if it is callable.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        start = time.monotonic()
        if result := condition():
            return result
        if time.monotonic() > deadline:
            description = what() if callable(what) else what
            raise AssertionError(f"Timed out after {timeout_s:g} s waiting for {description or condition}")
        time.sleep(min(0.02 + 3 * (time.monotonic() - start), 1))


@contextmanager
def open_transaction() -> Iterator[Callable[..., Any]]:
    """Yield a function that makes calls in another thread's transaction, which commits on exit."""
    with ThreadPoolExecutor(1) as pool:
        block = transaction.atomic()
        pool.submit(block.__enter__).result()
        try:
            yield lambda *call: pool.submit(*call).result(timeout=20)
        finally:
            pool.submit(block.__exit__, None, None, None).result()
            pool.submit(connections.close_all).result()


def is_running(pid: int) -> bool:
    """Return whether a process is alive. Zombies do not count, because an orphan may never be reaped."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


class Site:
    """A directory of files through which a test communicates with its jobs."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def lines(self, name: str) -> list[str]:
        file = self.path / name
        return file.read_text().splitlines() if file.exists() else []

    def release(self, name: str) -> None:
        (self.path / f"{name}.go").touch()

    def started(self, name: str, count: int = 1) -> list[str]:
        """Wait until ``<name>.started`` has at least ``count`` lines, and return them."""
        return eventually(
            lambda: lines if len(lines := self.lines(f"{name}.started")) >= count else None,
            what=f"{count} starts of {name}",
        )


class Worker:
    """A worker command that runs in its own process group.

    Args:
        path: The ``Site`` directory, which also holds the worker's log.
        arguments: Command-line arguments for the Python interpreter.
    """

    def __init__(self, path: Path, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        self.log_path = path / f"worker-{len(list(path.glob('worker-*.log'))) + 1}.log"
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("BELAY_TEST_PATH", "")]),
            "BELAY_TEST_SITE": str(path),
            **environment,
        }
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=ROOT,
                env=environment,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def await_log(self, text: str, *, count: int = 1, timeout_s: float = 60.0) -> None:
        """Wait until ``text`` has been logged ``count`` times. Fail at once if the worker exits first."""

        def is_logged() -> bool:
            exit_code = self.process.poll()  # before reading, so that the last lines are not missed
            if self.log.count(text) >= count:
                return True
            assert exit_code is None, f"Worker exited with {exit_code} before logging {text!r}:\n{self.log}"
            return False

        eventually(is_logged, timeout_s=timeout_s, what=lambda: f"{text!r} in:\n{self.log}")

    def children(self) -> list[int]:
        """Return the IDs of the supervisor's child processes."""
        return [child.pid for child in psutil.Process(self.process.pid).children()]

    def terminate(self) -> None:
        self.process.send_signal(signal.SIGTERM)

    def kill_all(self) -> None:
        """Send SIGKILL to the whole process group."""
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(timeout=10)

    def wait(self, timeout_s: float = 90.0) -> int:
        return self.process.wait(timeout=timeout_s)

    def close(self) -> None:
        """Kill any processes that remain in the group."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(timeout=10)


def worker_environment(
    options: Mapping[str, Any], database: Mapping[str, Any] | None = None
) -> dict[str, str]:
    """Return the environment variables that point a subprocess at the test database."""
    return {
        "DJANGO_SETTINGS_MODULE": "tests.worker_settings",
        "BELAY_TEST_WORKER_DATABASE": json.dumps(
            _connection_settings(database or connections["default"].settings_dict)
        ),
        "BELAY_TEST_WORKER_OPTIONS": json.dumps({**FAST, **options}),
    }


DATABASE_KEYS = (
    "ENGINE", "NAME", "HOST", "PORT", "USER", "PASSWORD", "OPTIONS", "CONN_MAX_AGE", "CONN_HEALTH_CHECKS",
)  # fmt: skip


def _connection_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {key: settings[key] for key in DATABASE_KEYS}


StartWorker = Callable[..., Worker]


@contextmanager
def worker_site(path: Path) -> Iterator[tuple[Site, StartWorker]]:
    """Yield a ``Site`` and a function that starts workers, and kill those workers on exit.

    On the journal backend, the test and its workers share a journal under ``path``.
    """
    site = Site(path)
    workers: list[Worker] = []

    with journal_site(path) as storage:

        def start(
            *arguments: str,
            database: Mapping[str, Any] | None = None,
            code: str | None = None,
            constants: Mapping[str, float] | None = None,
            **options: Any,
        ) -> Worker:
            command = ["-m", "django", "belay_worker", *arguments] if code is None else ["-c", code]
            environment = worker_environment({**storage, **options}, database)
            environment["BELAY_TEST_CONSTANTS"] = json.dumps({**FAST_CONSTANTS, **(constants or {})})
            worker = Worker(path, command, environment)
            workers.append(worker)
            return worker

        try:
            yield site, start
        finally:
            for worker in workers:
                worker.close()


@contextmanager
def journal_site(path: Path, **options: Any) -> Iterator[dict[str, Any]]:
    """Use a journal under ``path`` and yield its settings for subprocesses. Yield ``{}`` on PostgreSQL."""
    belay = settings.BELAY
    if "STORAGE" not in belay:
        yield {}
        return
    directory = path / "belay"
    options = {**belay["STORAGE"]["OPTIONS"], "directory": str(directory), **options}
    storage = {"STORAGE": {**belay["STORAGE"], "OPTIONS": options}}
    with (
        override_settings(BELAY={**belay, **storage}),
        # For an owner that this process starts, which reclaims no job during its first lease.
        mock.patch.dict(os.environ, BELAY_TEST_LEASE_TTL=str(FAST["LEASE_TTL"])),
        mock.patch("django_belay.db.is_test_run", return_value=False),
    ):
        try:
            yield storage
        finally:
            stop_owner(directory)


def owner_pid(directory: Path) -> int | None:
    """Return the journal owner's process ID, or ``None`` if there is no owner."""
    return JournalDirectory(directory).find_owner()


def stop_owner(directory: Path) -> None:
    """Stop the journal owner, if there is one. It closes its socket before its files, so wait for the process."""
    with suppress(ProcessLookupError, Unavailable):
        if (pid := owner_pid(directory)) is not None:
            os.kill(pid, signal.SIGTERM)
            eventually(lambda: not is_running(pid), what=f"owner {pid} to exit")
