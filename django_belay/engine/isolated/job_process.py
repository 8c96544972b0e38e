"""The code that runs inside an isolated job's process."""

import contextlib
import socket
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.clock import SystemClock
from django_belay.engine.endings.exits import note_own_handler
from django_belay.engine.endings.leftovers import note_startup_loop
from django_belay.engine.execution.runner import Runner, get_definition
from django_belay.engine.hooks import StoredOutcome
from django_belay.engine.isolated.executor import (
    Assignment,
    Changed,
    Counted,
    Expecting,
    Held,
    Paused,
    Undoable,
)
from django_belay.engine.isolated.forwarded_calls import WorkerLink
from django_belay.engine.isolated.job_control import JobControl, kill_own_group
from django_belay.engine.isolated.memory_limit import limit_memory
from django_belay.engine.isolated.pipe import Pipe
from django_belay.engine.metrics.rollups import Recorder
from django_belay.engine.processes import output, process_forks
from django_belay.engine.processes.launcher import ignoring_handler, reset_signals_in_forks
from django_belay.engine.processes.socket_passing import receive_socket
from django_belay.engine.processes.state_guard import guard
from django_belay.engine.run import CancelStage, Run, RunObserver
from django_belay.engine.services import Services
from django_belay.engine.waiting.held_slots import HeldSlots, Hold
from django_belay.records.job_log import LogMessage
from django_belay.storage.base import Ack, Storage

#: A process that waits this long for its next job closes its storage connections.
IDLE_S = 5.0


class _ForwardingRecorder(Recorder):
    """Sends costs at once, because this process may be killed. The worker process counts the run itself."""

    def __init__(self, link: WorkerLink) -> None:
        self._link = link

    def add(self, queue: str, kind: str, names: Iterable[str], amount: int = 1) -> None:
        self._link.report(Counted(queue, kind, names, amount))


class _ForwardingSlots(HeldSlots):
    """Reports a held slot to the worker process, which decides whether the run must park."""

    def __init__(self, send: Callable[[Held], None]) -> None:
        super().__init__()
        self._send = send

    def set_held(self, run: Run, hold: Hold | None) -> None:
        self._send(Held(hold))

    def has_slot_for_key(self, *_: object, **__: object) -> bool:
        return False  # This process can't see the other keys.


class _ForwardingObserver(RunObserver):
    """Reports to the watchdog in the worker process."""

    def __init__(self, link: WorkerLink) -> None:
        self._link = link

    def note_paused(self, is_paused: bool) -> None:
        self._link.report(Paused(is_paused))

    def note_cancel_stage(self, stage: CancelStage) -> None:
        self._link.report(stage)

    def note_undoable(self, steps: tuple[str, ...]) -> None:
        self._link.report(Undoable(steps))

    def note_expecting(self) -> None:
        self._link.report(Expecting())

    def abandon(self, run: Run) -> None:
        kill_own_group()


class _ForwardingLog:
    """Sends each message to the worker process at once, so that it needs no connection and survives a kill."""

    def __init__(self, link: WorkerLink) -> None:
        self._link = link

    def add(self, run: Run, message: LogMessage) -> None:
        with self._link.send_lock:  # No message from another thread may follow the ack.
            if run.log:
                self._link.report(message)

    def may_block(self, run: Run) -> bool:
        return False

    def close(self, run: Run) -> None:
        """Do nothing, because every message has been sent."""


def run_jobs(job_socket: socket.socket, services: Services, open_storage: Callable[[], Storage]) -> int:
    """Run jobs until one does not keep its process. Return the exit code, which is 1 after an interrupt."""
    reset_signals_in_forks()
    note_own_handler(ignoring_handler)
    link = WorkerLink(Pipe(job_socket, wait_s=IDLE_S))
    services = replace(
        services,
        rollups=_ForwardingRecorder(link),
        held_slots=_ForwardingSlots(link.report),
        forward_calls=link.forward,
    )
    is_interrupted = False
    assignment: Assignment | None

    def leave_once(cause: str) -> bool:
        link.report(Changed(cause))
        return assignment is not None and cause not in assignment.causes

    with contextlib.suppress(EOFError, ConnectionError):  # The worker process has died.
        _, control_socket = receive_socket(job_socket, 1)
        if control_socket is None:
            raise EOFError
        control_pipe = Pipe(control_socket)
        if extension := services.registry.get(link.receive()).extension:
            output.watch_readers()
            extension.start_process()
            note_startup_loop()
        else:
            output.discard_unread_output()
            process_forks.keep_inherited_handlers()
        process_forks.resume_logging()
        if extension:
            guard.start(leave_once)
        control = JobControl(control_pipe, services)
        link.report(True)
        assignment = link.receive()
        while assignment is not None:
            run = _build_run(assignment, services, link)
            control.begin(run)
            _run_job(run, assignment, services, link)
            is_interrupted = run.is_interrupted
            if not _is_reusable(run):
                break
            if not link.pipe.wait():  # Only running jobs count toward the connection budget.
                services.storage.close()
                assignment = link.receive()
                services = replace(services, storage=open_storage())
            else:
                assignment = link.receive()
    services.storage.close()
    return int(is_interrupted)


def _is_reusable(run: Run) -> bool:
    return run.keeps_process and not run.is_interrupted


def _build_run(assignment: Assignment, services: Services, link: WorkerLink) -> Run:
    job, SystemClock.lead = assignment.job, assignment.clock_lead
    run = Run(job, get_definition(services.registry.get(job.kind), job), claimed_at=assignment.claimed_at)
    run.prefetched_steps = assignment.steps
    if run.definition.options.chunk is not None:
        run = ChunkRun([run])
    run.observer = _ForwardingObserver(link)
    return run


def _run_job(run: Run, assignment: Assignment, services: Services, link: WorkerLink) -> None:
    if assignment.queues is not None:
        services.queues.state = assignment.queues
    if assignment.memory_bytes is not None:
        refusal = limit_memory(assignment.memory_bytes)
        if refusal is not None:
            link.report(refusal)
    has_waited = False

    def submit(acks: Sequence[Ack], wait: bool) -> Sequence[StoredOutcome | None]:
        nonlocal has_waited
        has_waited = wait
        link.finish((acks, wait, _is_reusable(run)))
        if wait:
            with contextlib.suppress(EOFError, ConnectionError):  # The job's signals are still sent.
                return link.receive() or ()
        return ()

    Runner(services, submit, _ForwardingLog(link)).execute(run)
    if has_waited:
        link.report(_is_reusable(run))
