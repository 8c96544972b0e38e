"""The code that runs inside an isolated job's process."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import threading
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue

from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.execution.runner import Runner
from django_belay.engine.launcher import reset_signals_in_forks
from django_belay.engine.run import Interruption, Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import StoredOutcome
from django_belay.engine.worker.isolated_executor import Assignment
from django_belay.exceptions import Shutdown, Timeout
from django_belay.storage.base import Ack

INTERRUPTIONS: dict[str, Interruption] = {"Timeout": Timeout, "Shutdown": Shutdown}
GATE_S = 1.0


def run_job(job_socket: socket.socket, make_services: Callable[[], Services]) -> int:
    """Run one job, send its ack and return the exit code, which is 1 if the job was interrupted."""
    reset_signals_in_forks()
    connection = Connection(job_socket.detach())
    assignment: Assignment = connection.recv()
    services = make_services()
    services.queues.state = assignment.queues
    job = assignment.job
    run = Run(job, services.registry.get(job.kind), claimed_at=assignment.claimed_at)
    if run.definition.options.chunk is not None:
        run = ChunkRun([run])
    if assignment.memory_bytes is not None:
        limit_memory(assignment.memory_bytes)
    replies: SimpleQueue[Sequence[StoredOutcome | None]] = SimpleQueue()

    def submit(acks: Sequence[Ack], wait: bool) -> Sequence[StoredOutcome | None]:
        connection.send((acks, wait))
        return replies.get() if wait else ()

    threading.Thread(
        target=_handle_messages, args=(connection, run, services, replies.put), daemon=True
    ).start()
    connection.send("started")
    Runner(services, submit).execute(run)
    connection.send("finished")
    services.storage.close()
    return int(run.is_interrupted)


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
    on_stored: Callable[[Sequence[StoredOutcome | None]], None],
) -> None:
    try:
        while True:
            message = connection.recv()
            if not isinstance(message, str):
                on_stored(message)
                continue
            reason = INTERRUPTIONS[message]
            if reason is Shutdown:
                # Stop writing, because a released job can start on another worker immediately.
                services.gate.close(GATE_S)
            run.interrupt(reason)
    except (EOFError, OSError):  # The worker process is no longer waiting for this job.
        if not run.has_ended:
            os.killpg(0, signal.SIGKILL)  # This includes the job's subprocesses.
        os._exit(1)
