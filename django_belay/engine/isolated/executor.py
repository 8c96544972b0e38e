"""Run jobs with ``isolation="process"`` in separate processes, which can be killed.

A thread of the worker process waits for each job process and occupies a normal slot. The job process uses its
own connection for steps and events, but sends its ack to the worker process to be written.

A process runs one job and exits, unless it runs an extension's tasks. Those expect a long-lived process,
so it stays until it has been idle for a while. The worker process also makes the extension's storage calls.
"""

import contextlib
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

from django_belay.contract.job import Job, Step
from django_belay.engine.clock import SystemClock
from django_belay.engine.endings.acks import build_release
from django_belay.engine.execution.runner import DecidedRun, Runner
from django_belay.engine.isolated.crowded_queues import CrowdedQueues
from django_belay.engine.isolated.forkserver_client import ForkServerClient
from django_belay.engine.isolated.forwarded_calls import Call
from django_belay.engine.isolated.memory_limit import RefusedLimit
from django_belay.engine.isolated.pipe import Pipe
from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.limits.debits import refund_unstarted
from django_belay.engine.processes.ipc import Channel
from django_belay.engine.processes.launcher import describe_exit
from django_belay.engine.processes.socket_passing import send_socket
from django_belay.engine.queue_table import QueueState
from django_belay.engine.run import CancelStage, Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.engine.waiting.held_slots import Hold
from django_belay.exceptions import ProcessDied, Snooze, StorageError, Timeout
from django_belay.records.job_log import LogMessage
from django_belay.storage.base import Ack

Spawn = Callable[[], "tuple[subprocess.Popen[bytes], Channel]"]

# A job that has no room in the connection budget after this long is released, so that another worker can run it.
ROOM_S = 1.0
# The longest that a job then waits for its process.
START_S = 30.0
# A process that is still starting after this long is replaced.
MAX_START_S = 300.0
# The time that a job's process has to flush its buffers and exit.
EXIT_S = 10.0
# A process that has had no task for this long exits, unless it is the only idle one.
MAX_IDLE_S = 60.0
POLL_INTERVAL_S = 0.25


class Assignment(NamedTuple):
    """The job and options that are sent to an isolated job's process."""

    job: Job
    claimed_at: datetime
    memory_bytes: int | None
    queues: QueueState | None  # None if the process has them already.
    steps: Sequence[Step] | None
    clock_lead: timedelta = timedelta(0)
    causes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Counted:
    """The arguments of ``Recorder.add()``, which a job's process sends to the worker process."""

    queue: str
    kind: str
    names: Iterable[str]
    amount: int


@dataclass(frozen=True, slots=True)
class Paused:
    """The argument of ``Run.set_paused()``, which a job's process sends to the worker process."""

    is_paused: bool


@dataclass(frozen=True, slots=True)
class Held:
    """The argument of ``HeldSlots.set_held()``, which a job's process sends to the worker process."""

    hold: Hold | None


@dataclass(frozen=True, slots=True)
class Changed:
    """Asks for a new process, because a task has changed this one. See ``state_guard``."""

    cause: str


@dataclass(frozen=True, slots=True)
class Undoable:
    """The argument of ``Run.set_undoable()``, which a job's process sends to the worker process."""

    steps: tuple[str, ...]


class Expecting:
    """The message of ``expect_result()``, which a job's process sends to the worker process."""


_Progress = (
    Call | Counted | Paused | Held | Undoable | Changed | Expecting | CancelStage | LogMessage | RefusedLimit
)


class IsolatedExecutor:
    """Runs isolated jobs through a fork server, which is restarted if it exits.

    ``control`` is the socket of a fork server that already exists.
    """

    def __init__(
        self,
        services: Services,
        runner: Runner,
        start_timeout: Callable[[Run, float], None],
        spawn: Spawn,
        control: socket.socket | None,
    ) -> None:
        self._services = services
        self._start_timeout = start_timeout
        self._runner = runner
        self._spawn = spawn
        self._lock = threading.Lock()
        self._server = ForkServerClient(control, on_exit=_report_server_exit) if control else None
        self.crowded_queues = CrowdedQueues(services)
        self._idle: list[_JobProcess] = []
        self._causes: set[str] = set()  # Those for which a process has been replaced.
        #: How long the last run of each kind took, if its process could be reused.
        self.durations_s: dict[str, float] = {}

    def wait_until_ready(self, stop: threading.Event) -> None:
        """Start the fork server if any kind is isolated, and wait until it has loaded the project or exited."""
        if any(definition.options.is_isolated for definition in self._services.registry):
            with contextlib.suppress(OSError):  # The first isolated job tries again.
                server = self._ensure_server()
                server.ping()
                while not stop.is_set() and not server.wait_for_pong(POLL_INTERVAL_S):
                    pass

    def dismiss_idle(self) -> None:
        """End the processes that a burst of tasks has left behind."""
        dismissed = []
        for process in self._idle[:-1]:
            if process.is_ready and time.monotonic() - process.used_at > MAX_IDLE_S:
                with contextlib.suppress(ValueError):  # A task has just taken it.
                    self._idle.remove(process)
                    process.dismiss()
                    dismissed.append(process)
        for process in dismissed:
            process.wait_for_exit()

    def isolate_suspect(self, run: Run) -> Run:
        """Move a run to a process of its own if the job may have crashed a worker process."""
        if not is_crash_suspect(run.job) or isinstance(run, IsolatedRun | DecidedRun):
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
        reservation = self._services.hooks.around_process(run, ROOM_S)
        with reservation as may_start, contextlib.suppress(EOFError, OSError):
            if not may_start and run.pending is None:
                return self._release(run)
            if run.pending is None and (process := self._get_process(run)):
                return self._run_in_process(run, process)
            may_start = False
        run.end()
        if not may_start:
            refund_unstarted([run.job], self._services, charged_at=run.charged_at)
        if run.is_abandoned:
            return []
        error = self._exit_error(run) if may_start else Snooze(run.job.ready_at or run.claimed_at)
        duration_s = time.perf_counter() - started
        return self._runner.execute_all(DecidedRun(run, error, duration_s=duration_s))

    def close(self) -> None:
        """Let the idle processes run their exit handlers."""
        idle, self._idle = self._idle, []
        for process in idle:
            process.dismiss()
        for process in idle:
            if process.is_ready:  # The fork server kills the others when this process exits.
                process.wait_for_exit()

    def _release(self, run: IsolatedRun) -> list[Ack]:
        """Leave a job that has no room to another worker. It has not run, so no signal or statistic reports it."""
        run.end()
        self.crowded_queues.add(run)
        # First, so that the job's next claim has the units.
        refund_unstarted([run.job], self._services, charged_at=run.charged_at)
        acks = [build_release(run, self._services)]
        self._runner.finisher.submit(acks, False)
        return acks

    def _get_process(self, run: IsolatedRun) -> _JobProcess | None:
        """Return a process that is ready for the job, or ``None`` if the job should be claimed again."""
        process = self._take_idle(run)
        process = process or _JobProcess(self._ensure_server(), self._services, run.job.kind)
        try:
            if process.wait_until_ready(run, START_S):
                return process
        except EOFError, OSError:
            run.status = process.wait_for_exit()
            raise
        if run.pending is None:
            worker_log.warning("The process for job %s is still starting; snoozing the job.", run.job.id)
        if time.monotonic() - process.created_at > MAX_START_S:
            process.kill()
            process.wait_for_exit()
        elif run.definition.extension:
            self._idle.insert(0, process)
        else:
            process.close()  # It exits as soon as it has started.
        return None

    def _run_in_process(self, run: IsolatedRun, process: _JobProcess) -> list[Ack]:
        is_reusable = False
        self._runner.open_log(run, runs_here=False)
        try:
            process.assign(run, self._prefetch_steps(run), tuple(self._causes))
            if (timeout_s := run.definition.options.timeout) is not None:
                self._start_timeout(run, timeout_s)
            started = time.perf_counter()
            report: tuple[list[Ack], bool, bool] = process.receive(run)
            acks, wants_reply, is_reusable = report
            run.end()
            duration_s = time.perf_counter() - started
            if is_reusable:
                self.durations_s[run.job.kind] = duration_s
            else:
                self.durations_s.pop(run.job.kind, None)
            for ack in acks:
                self._services.rollups.count_run(run, ack.outcome, duration_s)
            run.close_log()
            if wants_reply:
                stored, is_reusable = self._runner.finisher.submit(acks, True), False
                with contextlib.suppress(EOFError, OSError):
                    process.pipe.send(stored)
                    is_reusable = process.receive(run)  # It replies after sending the job_finished signal.
        finally:
            run.detach()
            self._services.held_slots.set_held(run, None)
            if not process.causes <= self._causes:
                self._causes |= process.causes
                is_reusable = False
            if is_reusable and run.pending is None:
                process.used_at = time.monotonic()
                self._idle.append(process)
            else:
                process.dismiss()
                run.status = process.wait_for_exit()
        if not wants_reply:
            self._runner.finisher.submit(acks, False)
        return acks

    def _prefetch_steps(self, run: IsolatedRun) -> Sequence[Step] | None:
        """Read a retried task's step history, so that its process need not connect to find it empty."""
        if run.definition.extension and not run.is_first:
            with contextlib.suppress(StorageError):
                storage = self._services.storage.pinned_to([run.job])
                return storage.get_short_histories([run.job.id]).get(run.job.id)
        return None

    def _take_idle(self, run: IsolatedRun) -> _JobProcess | None:
        with contextlib.suppress(IndexError):
            while run.definition.extension:
                process = self._idle.pop()  # The most recent one, whose connections are still open.
                if not (process.is_ready and process.has_exited()):
                    return process
                process.wait_for_exit()
        return None

    def _exit_error(self, run: IsolatedRun) -> BaseException:
        if run.pending is Timeout:
            return Timeout(
                f"The job exceeded its timeout of {run.definition.options.timeout:g} s and was killed."
            )
        return run.pending() if run.pending else ProcessDied(_describe_death(run.status))

    def _ensure_server(self) -> ForkServerClient:
        with self._lock:
            if self._server is None or self._server.is_gone:
                process, channel = self._spawn()
                self._server = ForkServerClient(channel.sock, on_exit=partial(_report_server_exit, process))
            return self._server


def _report_server_exit(child: subprocess.Popen[bytes] | None = None) -> None:
    if child is not None:
        child.wait()
    worker_log.warning("The fork server exited; it will be restarted for the next isolated job.")


def is_crash_suspect(job: Job) -> bool:
    """Return whether a job has lost its worker twice, or once and is now on its last attempt.

    A single loss is usually a machine that went down, and isolation costs a process per job.
    """
    if not job.errors or not isinstance(job.errors, list):
        return False
    losses: int = sum(
        # Only a shutdown adds a detail.
        isinstance(entry, dict) and entry.get("error") == "lease_expired" and "detail" not in entry
        for entry in job.errors
    )
    return losses >= (1 if job.attempt >= job.max_attempts else 2)


class _JobProcess:
    """A worker process's connection to a newly forked process.

    The thread that runs the jobs reads ``pipe`` itself, which saves a thread switch for each message. Interrupts
    therefore have a second pipe.
    """

    def __init__(self, server: ForkServerClient, services: Services, kind: str) -> None:
        self.is_ready = False
        self.causes: set[str] = set()
        self._assignments = 0
        self._queues: QueueState | None = None
        self.created_at = self.used_at = time.monotonic()
        self._server = server
        self._services = services
        worker_socket, job_socket = socket.socketpair()
        services.hooks.before_process(worker_socket)
        control, job_control = socket.socketpair()
        send_socket(worker_socket, b".", job_control)
        self.pipe = Pipe(worker_socket, wait_s=POLL_INTERVAL_S)
        self._control = Pipe(control)
        control.setblocking(False)  # A job that holds the GIL reads nothing, and must not block the watchdog.
        self.pipe.send(kind)
        self._token = server.fork(job_socket)

    def wait_until_ready(self, run: Run, timeout_s: float) -> bool:
        """Wait for the process to start, unless the run is interrupted. Raise ``EOFError`` if it exits."""
        deadline = time.monotonic() + timeout_s
        while not self.is_ready and run.pending is None and time.monotonic() < deadline:
            self.is_ready = self._poll() and self.pipe.receive()
        return self.is_ready

    def assign(self, run: IsolatedRun, steps: Sequence[Step] | None, causes: tuple[str, ...]) -> None:
        queues = self._services.queues.state
        self.pipe.send(
            Assignment(
                job=run.job,
                claimed_at=run.claimed_at,
                memory_bytes=run.definition.options.memory_bytes,
                queues=None if queues is self._queues else queues,
                steps=steps,
                clock_lead=SystemClock.lead,
                causes=causes,
            )
        )
        self._queues = queues
        self._assignments += 1
        run.attach(lambda message: self._control.send((self._assignments, message)), self.kill)

    def receive(self, run: IsolatedRun) -> Any:
        """Return the next message that is not a call or a progress report. Raise ``EOFError`` if the process exits."""
        while isinstance(message := self._read(), _Progress):
            if isinstance(message, Call):
                self.pipe.send(message.execute(self._services.storage.pinned_to([run.job])))
            elif isinstance(message, Paused):
                run.set_paused(message.is_paused)
            elif isinstance(message, Held):
                self._services.held_slots.set_held(run, message.hold)
            elif isinstance(message, Changed):
                self.causes.add(message.cause)
            elif isinstance(message, Undoable):
                run.set_undoable(message.steps)
            elif isinstance(message, Expecting):
                run.expects_result = True
                self._services.wake_claims()
            elif isinstance(message, CancelStage):
                run.advance_cancel(message)
            elif isinstance(message, LogMessage):
                if log := run.log:
                    log.add(run, message)
            elif isinstance(message, RefusedLimit):
                message.warn_once()
            else:
                self._services.rollups.add(message.queue, message.kind, message.names, message.amount)
        return message

    def has_exited(self) -> bool:
        return self._server.is_gone or self._server.has_exited(self._token)

    def _read(self) -> Any:
        while not self._poll():
            pass
        return self.pipe.receive()

    def _poll(self) -> bool:
        if self.pipe.wait():
            return True
        # Processes that the job forked hold the socket too, so it may stay open after the exit.
        if self._server.has_exited(self._token) and not self.pipe.wait():
            raise EOFError
        return False

    def kill(self) -> None:
        self._server.kill(self._token)

    def close(self) -> None:
        self.pipe.close()
        self._control.close()

    def dismiss(self) -> None:
        """Tell the process that it gets no more jobs."""
        with contextlib.suppress(OSError):
            self.pipe.send(None)

    def wait_for_exit(self) -> int | None:
        """Return the wait status, or ``None`` if the process had to be killed."""
        with contextlib.closing(self):
            status = self._server.wait_for_exit(self._token, EXIT_S)
            if status is None:  # A thread or an exit handler keeps the process alive.
                self.kill()
                self._server.wait_for_exit(self._token, EXIT_S)
        return status


def _describe_death(status: int | None) -> str:
    if status is None:
        return "The job's process exited before the job finished."
    if status == -1:
        return "The job's process could not be started."
    code = os.waitstatus_to_exitcode(status)
    advice = " The system may have run out of memory." if code == -signal.SIGKILL else ""
    return f"The job's process {describe_exit(code)} before the job finished.{advice}"
