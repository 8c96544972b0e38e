"""Run the site under gunicorn, and time the requests to it."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final

from soak.workers import ROOT

PROCESSES: Final = 4
TIMEOUT_S: Final = 120


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """The outcome of a request.

    Attributes:
        status: The HTTP status, or ``None`` if there was no response.
        was_killed: Whether there was no response because the test killed the process.
    """

    page: str
    started_at: float
    duration_s: float
    status: int | None
    value: Any = None
    was_killed: bool = False

    @property
    def is_error(self) -> bool:
        return self.status != 200 and not self.was_killed


class Site:
    """A migrated project that gunicorn's synchronous workers serve on a private Unix socket."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self.responses: list[Response] = []
        self._log = directory / "site.log"
        self._environment = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
        self._sockets = tempfile.TemporaryDirectory(prefix="belay-site-")  # A socket's path must be short.
        self._socket = f"{self._sockets.name}/socket"
        self._process: subprocess.Popen[bytes] | None = None
        migrate = [sys.executable, "-m", "django", "migrate", "--run-syncdb", "--verbosity=0"]
        subprocess.run(migrate, cwd=ROOT, env=self._environment, check=True)

    def start(self) -> None:
        """Start gunicorn and wait until it serves a page."""
        options = [
            f"--bind=unix:{self._socket}",
            f"--workers={PROCESSES}",
            "--preload",
            "--no-control-socket",
        ]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "gunicorn", *options, "soak.web.wsgi"],
                cwd=ROOT,
                env=self._environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        deadline = time.monotonic() + TIMEOUT_S
        while self._post("home", {})[0] != 200:
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"The site did not start:\n{self._log.read_text()[-4000:]}")
            time.sleep(0.1)

    def request(self, page: str, **arguments: Any) -> Response:
        """Request a page once, and add the outcome to ``responses``."""
        started_at = time.monotonic()
        status, value = self._post(page, arguments)
        response = Response(
            page=page,
            started_at=started_at,
            duration_s=time.monotonic() - started_at,
            status=status,
            value=value,
            was_killed=status is None and (bool(arguments.get("kill")) or self._process is None),
        )
        self.responses.append(response)
        return response

    def _post(self, page: str, arguments: Mapping[str, Any]) -> tuple[int | None, Any]:
        with closing(HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(TIMEOUT_S)
            try:
                connection.sock.connect(self._socket)
                connection.request("POST", f"/{page}", json.dumps(arguments))
                with connection.getresponse() as response:
                    body = response.read()
            except OSError, HTTPException:
                return None, None
        return response.status, json.loads(body) if response.status == 200 else None

    def kill(self) -> None:
        """Send SIGKILL to all of gunicorn's processes."""
        process, self._process = self._process, None
        if process is not None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def close(self) -> None:
        self.kill()
        self._sockets.cleanup()


def find_outages(responses: Iterable[Response], limit_s: float) -> list[float]:
    """Return the duration of each period that is covered by requests that failed or exceeded the limit."""
    periods: list[list[float]] = []
    for response in sorted(responses, key=lambda response: response.started_at):
        if response.is_error or response.duration_s > limit_s:
            end = response.started_at + response.duration_s
            if periods and response.started_at <= periods[-1][1]:
                periods[-1][1] = max(periods[-1][1], end)
            else:
                periods.append([response.started_at, end])
    return [end - start for start, end in periods]
