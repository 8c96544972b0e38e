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
from queue import SimpleQueue
from typing import TypeAlias, cast

from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.execution.runner import Runner
from django_belay.engine.launcher import reset_signals_in_forks
from django_belay.engine.rollups import Recorder
from django_belay.engine.run import Interruption, Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import StoredOutcome
from django_belay.engine.worker.isolated_executor import Assignment, Counted, Paused
from django_belay.exceptions import Shutdown, Timeout
from django_belay.storage.base import Ack, Storage

INTERRUPTIONS: dict[str, Interruption] = {"Timeout": Timeout, "Shutdown": Shutdown}
GATE_S = 1.0
#: A process that waits this long for its next job closes its storage connections.
IDLE_S = 5.0

#: What each ack stored, or ``None`` if the job's process did not ask.
Reply: TypeAlias = Sequence[StoredOutcome | None] | None


class _ForwardingRecorder(Recorder):
    """Sends costs at once, because this process may be killed. The worker process counts the run itself."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = threading.Lock()

    def add(self, queue: str, kind: str, names: Iterable[str], amount: int = 1) -> None:
        self.send(Counted(queue, kind, names, amount))

    def send(self, message: Counted | Paused) -> None:
        with self._lock, contextlib.suppress(OSError):
            self._connection.send(message)


def run_jobs(job_socket: socket.socket, services: Services, open_storage: Callable[[], Storage]) -> int:
    """Run jobs until one does not keep its process. Return the exit code, which is 1 after an interrupt."""
    reset_signals_in_forks()
    connection = Connection(job_socket.detach())
    services = replace(services, rollups=_ForwardingRecorder(connection))
    is_interrupted = False
    with contextlib.suppress(EOFError, ConnectionError):  # The worker process has died.
        while (assignment := connection.recv()) is not None:
            run = _run_job(connection, assignment, services)
            is_interrupted = run.is_interrupted
            is_reusable = run.keeps_process and not is_interrupted
            connection.send(is_reusable)
            if not is_reusable:
                break
            if not connection.poll(IDLE_S):  # Only running jobs count toward the connection budget.
                services.storage.close()
                connection.poll(None)
                services = replace(services, storage=open_storage())
    services.storage.close()
    return int(is_interrupted)


def _run_job(connection: Connection, assignment: Assignment, services: Services) -> Run:
    services.queues.state = assignment.queues
    job = assignment.job
    run = Run(job, services.registry.get(job.kind), claimed_at=assignment.claimed_at)
    if run.definition.options.chunk is not None:
        run = ChunkRun([run])
    recorder = cast(_ForwardingRecorder, services.rollups)
    run.on_paused = lambda is_paused: recorder.send(Paused(is_paused))
    run.on_stuck = lambda _: os.killpg(0, signal.SIGKILL)
    if assignment.memory_bytes is not None:
        limit_memory(assignment.memory_bytes)
    replies: SimpleQueue[Reply] = SimpleQueue()

    def submit(acks: Sequence[Ack], wait: bool) -> Sequence[StoredOutcome | None]:
        connection.send((acks, wait))
        return replies.get() or ()

    threading.Thread(
        target=_handle_messages, args=(connection, run, services, replies.put), daemon=True
    ).start()
    connection.send("started")
    Runner(services, submit).execute(run)
    return run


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
        match = re.search(r"^VmData:\s+(\d+) kB", Path("/proc/self/status").read_text(), re.MULTILINE)
        return int(match[1]) * 1024 if match else 0
    return 0


def _handle_messages(
    connection: Connection,
    run: Run,
    services: Services,
    on_reply: Callable[[Reply], None],
) -> None:
    """Deliver interrupts until the worker process replies to the job's ack."""
    try:
        while isinstance(message := connection.recv(), str):
            reason = INTERRUPTIONS[message]
            if reason is Shutdown:
                # Stop writing, because a released job can start on another worker immediately.
                services.gate.close(GATE_S)
            run.interrupt(reason)
        on_reply(message)
    except (EOFError, OSError):  # The worker process is no longer waiting for this job.
        if not run.has_ended:
            os.killpg(0, signal.SIGKILL)  # This includes the job's subprocesses.
        os._exit(1)
