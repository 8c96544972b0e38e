"""Run jobs with ``isolation="process"`` in separate processes, which can be killed.

A thread of the worker process waits for each job process and occupies a normal slot. The job process uses its
own connection for steps and events, but sends its ack to the worker process to be written.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime
from multiprocessing.connection import Connection

from django_belay.contract.job import Job
from django_belay.engine.decided_run import DecidedRun
from django_belay.engine.execution.runner import Runner
from django_belay.engine.ipc import Channel
from django_belay.engine.isolation import IsolatedRun, ProcessDied
from django_belay.engine.launcher import describe_exit
from django_belay.engine.queue_table import QueueState
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.engine.worker.forkserver import KILL, REQUEST, RESPONSE, RUN
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.exceptions import LeaseLost, Shutdown, Snooze, Timeout
from django_belay.storage.base import Ack

Spawn = Callable[[], "tuple[subprocess.Popen[bytes], Channel]"]

# The time that a job's process has to start, including the time for the fork server to load the project.
START_S = 60.0
# The time that a job's process has to flush its buffers and exit.
EXIT_S = 10.0
POLL_INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """The job and options that are sent to an isolated job's process."""

    job: Job
    claimed_at: datetime
    memory_bytes: int | None
    queues: QueueState


class IsolatedExecutor:
    """Runs isolated jobs through a fork server, which is restarted if it exits."""

    def __init__(self, services: Services, runner: Runner, watchdog: Watchdog, spawn: Spawn) -> None:
        self._services = services
        self._watchdog = watchdog
        self._runner = runner
        self._spawn = spawn
        self._lock = threading.Lock()
        self._server: _ForkServerClient | None = None

    def start_early(self) -> None:
        """Start the fork server in advance if any kind is isolated, because loading the project is slow."""
        if any(definition.options.is_isolated for definition in self._services.registry):
            with contextlib.suppress(OSError):  # The first isolated job tries again.
                self._ensure_server()

    def isolate_suspect(self, run: Run) -> Run:
        """Move a run to a process of its own if the job may have crashed a worker process."""
        if isinstance(run, IsolatedRun | DecidedRun) or not is_crash_suspect(run.job):
            return run
        worker_log.warning(
            "Job %s (%s) was running when a worker process died; running it in a separate process.",
            run.job.id,
            run.job.kind,
        )
        options = replace(run.definition.options, isolation="process", chunk=None)
        return IsolatedRun(run.job, replace(run.definition, options=options), claimed_at=run.claimed_at)

    def execute(self, run: IsolatedRun) -> list[Ack]:
        """Run an isolated job, blocking until it finishes or its process exits, and return its acks."""
        started = time.perf_counter()
        with self._services.hooks.around_process(run, START_S / 2) as may_start:
            if may_start:
                with contextlib.suppress(EOFError, OSError):
                    return self._run_in_process(run)
        run.end()
        if run.is_abandoned:
            return []
        error = self._exit_error(run) if may_start else Snooze(self._services.clock.now())
        duration_s = time.perf_counter() - started
        return self._runner.execute_all(DecidedRun(run, error, duration_s=duration_s))

    def _run_in_process(self, run: IsolatedRun) -> list[Ack]:
        server = self._ensure_server()
        worker_socket, job_socket = socket.socketpair()
        with job_socket, Connection(worker_socket.detach()) as connection:
            token = server.fork(job_socket)
            run.attach(connection, lambda: server.kill(token))
            try:
                connection.send(
                    Assignment(
                        job=run.job,
                        claimed_at=run.claimed_at,
                        memory_bytes=run.definition.options.memory_bytes,
                        queues=self._services.queues.state,
                    )
                )
                job_socket.close()  # An open copy would prevent EOF when the job's process exits.
                self._await_start(run, connection)
                if not self._await_message(connection, server, token):
                    raise EOFError
                acks: list[Ack]
                acks, wants_reply = connection.recv()
                run.end()
                if wants_reply:  # The process sends job_finished before it exits.
                    stored = self._runner.finisher.submit(acks, True)
                    with contextlib.suppress(OSError):
                        connection.send(stored)
                        self._await_message(connection, server, token)
            finally:
                run.detach()
                run.status = server.wait_for_exit(token)
                if run.status is None:  # A thread or an exit handler keeps the process alive.
                    server.kill(token)
                    server.wait_for_exit(token)
        if not wants_reply:
            self._runner.finisher.submit(acks, False)
        return acks

    def _await_message(self, connection: Connection, server: _ForkServerClient, token: int) -> bool:
        """Wait until a message or the end of the stream arrives. Return false if the process exits first."""
        # Processes that the job forked hold the socket too, so it may stay open after the exit.
        while not connection.poll(POLL_INTERVAL_S):
            if server.has_exited(token):
                return connection.poll()
        return True

    def _await_start(self, run: IsolatedRun, connection: Connection) -> None:
        """Wait for the job's code to start before starting its timeout, so that startup does not count."""
        if not connection.poll(START_S):
            raise TimeoutError(f"The job's process did not start within {START_S:.0f} s.")
        connection.recv()
        timeout_s = run.definition.options.timeout
        if timeout_s is not None:
            self._watchdog.add(run, timeout_s)

    def _exit_error(self, run: IsolatedRun) -> BaseException:
        if run.pending is Shutdown or run.pending is LeaseLost:
            return run.pending()
        if run.pending is Timeout:
            return Timeout(
                f"The job exceeded its timeout of {run.definition.options.timeout:g} s and was killed."
            )
        return ProcessDied(_describe_death(run.status))

    def _ensure_server(self) -> _ForkServerClient:
        with self._lock:
            if self._server is None or self._server.is_gone:
                self._server = _ForkServerClient(*self._spawn())
            return self._server


def is_crash_suspect(job: Job) -> bool:
    """Return whether a job has lost its worker twice, or once and is now on its last attempt.

    A single loss is usually a machine that went down, and isolation costs a process per job.
    """
    if not job.errors or not isinstance(job.errors, list):
        return False
    losses: int = sum(
        isinstance(entry, dict) and entry.get("error") == "lease_expired" for entry in job.errors
    )
    return losses >= (1 if job.attempt >= job.max_attempts else 2)


class _ForkServerClient:
    """A worker process's connection to its fork server."""

    def __init__(self, process: subprocess.Popen[bytes], channel: Channel) -> None:
        self._process = process
        self._control = channel.sock
        self._tokens = itertools.count(1)
        self._send_lock = threading.Lock()
        self._changed = threading.Condition()
        self._statuses: dict[int, int] = {}
        self.is_gone = False
        threading.Thread(target=self._read, name="belay-forkserver", daemon=True).start()

    def fork(self, job_socket: socket.socket) -> int:
        """Request a process that runs a job over the given socket, and return the process's token."""
        token = next(self._tokens)
        with self._send_lock:
            socket.send_fds(self._control, [REQUEST.pack(RUN, token)], [job_socket.fileno()])
        return token

    def kill(self, token: int) -> None:
        """Kill the process with this token if it is still running."""
        with self._send_lock, contextlib.suppress(OSError):
            self._control.sendall(REQUEST.pack(KILL, token))

    def has_exited(self, token: int) -> bool:
        with self._changed:
            return token in self._statuses

    def wait_for_exit(self, token: int) -> int | None:
        """Wait up to ``EXIT_S`` for a process to exit. Return its wait status, or ``None`` if unknown."""
        with self._changed:
            self._changed.wait_for(lambda: token in self._statuses or self.is_gone, EXIT_S)
            return self._statuses.pop(token, None)

    def _read(self) -> None:
        data = b""
        try:
            while chunk := self._control.recv(4096):
                data += chunk
                while len(data) >= RESPONSE.size:
                    token, status = RESPONSE.unpack_from(data)
                    data = data[RESPONSE.size :]
                    self._record_exit(token, status)
        except OSError:
            pass
        with self._changed:
            self.is_gone = True
            self._changed.notify_all()
        self._process.wait()
        worker_log.warning("The fork server exited; it will be restarted for the next isolated job.")

    def _record_exit(self, token: int, status: int) -> None:
        with self._changed:
            self._statuses[token] = status
            self._changed.notify_all()


def _describe_death(status: int | None) -> str:
    if status is None:
        return "The job's process exited before the job finished."
    if status == -1:
        return "The job's process could not be started."
    code = os.waitstatus_to_exitcode(status)
    advice = " The system may have run out of memory." if code == -signal.SIGKILL else ""
    return f"The job's process {describe_exit(code)} before the job finished.{advice}"
