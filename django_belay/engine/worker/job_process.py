"""What runs in the process of an isolated job."""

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
from django_belay.engine.worker.acks import Stored
from django_belay.engine.worker.isolated_executor import Assignment
from django_belay.exceptions import Shutdown, Timeout
from django_belay.storage.base import Ack

INTERRUPTIONS: dict[str, Interruption] = {"Timeout": Timeout, "Shutdown": Shutdown}
GATE_S = 1.0


def run_job(end: socket.socket, make_services: Callable[[], Services]) -> int:
    """Run one job, send its ack and return the exit code, which is 1 if the job was interrupted."""
    reset_signals_in_forks()
    connection = Connection(end.detach())
    assignment: Assignment = connection.recv()
    services = make_services()
    services.queues.state = assignment.queues
    job = assignment.job
    run = Run(job, services.registry.get(job.kind), claimed_at=assignment.claimed_at)
    if run.definition.options.chunk is not None:
        run = ChunkRun([run])
    if assignment.memory_bytes is not None:
        limit_memory(assignment.memory_bytes)
    replies: SimpleQueue[Sequence[Stored | None]] = SimpleQueue()

    def submit(acks: Sequence[Ack], wait: bool) -> Sequence[Stored | None]:
        connection.send((acks, wait))
        return replies.get() if wait else ()

    threading.Thread(target=_obey, args=(connection, run, services, replies.put), daemon=True).start()
    connection.send("started")
    Runner(services, submit).execute(run)
    connection.send("finished")
    services.storage.close()
    return int(run.is_interrupted)


def limit_memory(memory_bytes: int) -> None:
    """Let this process allocate so much more than it holds now; the next allocation fails.

    It counts what the process may write to (``RLIMIT_DATA``), as Linux does; elsewhere the
    system decides what it counts.
    """
    import resource

    _, most = resource.getrlimit(resource.RLIMIT_DATA)
    limit = data_bytes() + memory_bytes
    if most != resource.RLIM_INFINITY:
        limit = min(limit, most)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, most))


def data_bytes() -> int:
    """What ``RLIMIT_DATA`` counts of this process now; 0 where it cannot be told."""
    with contextlib.suppress(OSError):
        found = re.search(r"^VmData:\s+(\d+) kB", Path("/proc/self/status").read_text(), re.MULTILINE)
        return int(found[1]) * 1024 if found else 0
    return 0


def _obey(
    connection: Connection, run: Run, services: Services, on_stored: Callable[[Sequence[Stored | None]], None]
) -> None:
    try:
        while True:
            message = connection.recv()
            if not isinstance(message, str):
                on_stored(message)
                continue
            reason = INTERRUPTIONS[message]
            if reason is Shutdown:
                # What is handed back may run elsewhere at once: nothing more is written here.
                services.gate.close(GATE_S)
            run.interrupt(reason)
    except (EOFError, OSError):  # nobody waits for the end of this job any more
        if not run.has_ended:
            os.killpg(0, signal.SIGKILL)  # with all that it started
        os._exit(1)
