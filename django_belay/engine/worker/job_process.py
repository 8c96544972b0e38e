"""The code that runs inside an isolated job's process."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, cast

from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.execution.runner import Runner, get_definition
from django_belay.engine.held_slots import HeldSlots, Hold
from django_belay.engine.isolation import ParkRequest
from django_belay.engine.launcher import reset_signals_in_forks
from django_belay.engine.rollups import Recorder
from django_belay.engine.run import CancelStage, Interrupted, Interruption, Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import StoredOutcome
from django_belay.engine.worker import forks
from django_belay.engine.worker.isolated_executor import Assignment, Counted, Held, Paused
from django_belay.exceptions import Shutdown, Timeout
from django_belay.records.job_log import Message
from django_belay.storage.base import Ack, Storage

INTERRUPTIONS: dict[str, Interruption] = {one.__name__: one for one in (Timeout, Shutdown, Interrupted)}
GATE_S = 1.0
#: A process that waits this long for its next job closes its storage connections.
IDLE_S = 5.0


class _ForwardingRecorder(Recorder):
    """Sends costs at once, because this process may be killed. The worker process counts the run itself."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.lock = threading.RLock()

    def add(self, queue: str, kind: str, names: Iterable[str], amount: int = 1) -> None:
        self.send(Counted(queue, kind, names, amount))

    def send(self, message: Counted | Paused | Held | CancelStage | Message) -> None:
        with self.lock, contextlib.suppress(OSError):
            self._connection.send(message)


class _ForwardingSlots(HeldSlots):
    """Reports a held slot to the worker process, which decides whether the run must park."""

    def __init__(self, send: Callable[[Held], None]) -> None:
        super().__init__()
        self._send = send

    def set_held(self, run: Run, hold: Hold | None) -> None:
        self._send(Held(hold))


class _ForwardingLog:
    """Sends each message to the worker process at once, so that it needs no connection and survives a kill."""

    is_empty = True

    def __init__(self, recorder: _ForwardingRecorder) -> None:
        self._recorder = recorder
        self._is_closed = False

    def add(self, message: Message) -> None:
        with self._recorder.lock:
            if not self._is_closed:
                self._recorder.send(message)

    def close(self) -> None:
        with self._recorder.lock:  # No message from another thread may follow the ack.
            self._is_closed = True


def run_jobs(job_socket: socket.socket, services: Services, open_storage: Callable[[], Storage]) -> int:
    """Run jobs until one does not keep its process. Return the exit code, which is 1 after an interrupt."""
    reset_signals_in_forks()
    connection = Connection(job_socket.detach())
    recorder = _ForwardingRecorder(connection)
    services = replace(services, rollups=recorder, held_slots=_ForwardingSlots(recorder.send))
    is_interrupted = False
    with contextlib.suppress(EOFError, ConnectionError):  # The worker process has died.
        if extension := services.registry.get(connection.recv()).extension:
            extension.start_process()
        else:
            forks.keep_inherited_handlers()
        forks.resume_logging()
        connection.send(True)
        inbox = _Inbox(connection, services)
        message = inbox.messages.get()
        while message is not None:
            run, assignment = message
            _run_job(connection, run, assignment, services, inbox.messages.get)
            is_interrupted = run.is_interrupted
            if not _is_reusable(run):
                break
            del run, assignment, message
            try:
                message = inbox.messages.get(timeout=IDLE_S)
            except Empty:  # Only running jobs count toward the connection budget.
                services.storage.close()
                message = inbox.messages.get()
                services = replace(services, storage=open_storage())
    services.storage.close()
    return int(is_interrupted)


def _is_reusable(run: Run) -> bool:
    return run.keeps_process and not run.is_interrupted


def _run_job(
    connection: Connection, run: Run, assignment: Assignment, services: Services, get_reply: Callable[[], Any]
) -> None:
    services.queues.state = assignment.queues
    recorder = cast(_ForwardingRecorder, services.rollups)
    run.on_paused = lambda is_paused: recorder.send(Paused(is_paused))
    run.on_cancel_stage = recorder.send
    run.on_stuck = lambda _: os.killpg(0, signal.SIGKILL)
    if assignment.memory_bytes is not None:
        limit_memory(assignment.memory_bytes)
    has_waited = False

    def submit(acks: Sequence[Ack], wait: bool) -> Sequence[StoredOutcome | None]:
        nonlocal has_waited
        has_waited = wait
        connection.send((acks, wait, _is_reusable(run)))
        return (get_reply() or ()) if wait else ()

    Runner(services, submit, lambda _: _ForwardingLog(recorder)).execute(run)
    if has_waited:
        connection.send(_is_reusable(run))


def limit_memory(memory_bytes: int) -> None:
    """Limit this process to ``memory_bytes`` more than it uses now, so that further allocations fail.

    This sets ``RLIMIT_DATA``, which covers private writable memory on Linux and varies on other systems.
    """
    import resource

    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    limit = data_bytes() + memory_bytes
    if hard_limit != resource.RLIM_INFINITY:
        limit = min(limit, hard_limit)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, hard_limit))


def data_bytes() -> int:
    """Return the memory that currently counts toward ``RLIMIT_DATA``, or 0 if it cannot be read."""
    with contextlib.suppress(OSError):
        match = re.search(
            r"^VmData:\s+(\d+) kB", Path("/proc/self/status").read_text("latin-1"), re.MULTILINE
        )
        return int(match[1]) * 1024 if match else 0
    return 0


class _Inbox:
    """Reads the worker process's messages in a thread, and delivers interrupts to the latest job.

    Attributes:
        messages: Each run with its assignment, the replies to acks, and ``None`` when no more will follow.
    """

    def __init__(self, connection: Connection, services: Services) -> None:
        self.messages: SimpleQueue[Any] = SimpleQueue()
        self._services = services
        self._run: Run | None = None
        threading.Thread(target=self._read, args=(connection,), daemon=True).start()

    def _read(self, connection: Connection) -> None:
        try:
            while (message := connection.recv()) is not None:
                self._handle(message)
        except (EOFError, OSError):  # The worker process is no longer waiting for this process.
            if self._run is not None and not self._run.has_ended:
                os.killpg(0, signal.SIGKILL)  # This includes the job's subprocesses.
        finally:
            self.messages.put(None)

    def _handle(self, message: Any) -> None:
        if isinstance(message, Assignment):
            job = message.job
            definition = get_definition(self._services.registry.get(job.kind), job)
            run = Run(job, definition, claimed_at=message.claimed_at)
            self._run = run if run.definition.options.chunk is None else ChunkRun([run])
            self.messages.put((self._run, message))
        elif isinstance(message, ParkRequest) and self._run is not None:
            self._services.held_slots.park(self._run)
        elif isinstance(message, str) and self._run is not None:
            name, _, text = message.partition(":")
            reason = INTERRUPTIONS[name]
            if reason is Interrupted:
                if self._run.cancel_stage:  # The worker process had not heard of that yet.
                    return
                self._run.cancel_reason = text
            if reason is Shutdown:
                # Stop writing, because a released job can start on another worker immediately.
                self._services.gate.close(GATE_S)
            self._run.interrupt(reason)
        else:
            self.messages.put(message)
