"""Deliver the worker process's interrupts and requests to the run in an isolated job's process."""

import contextlib
import os
import signal
import threading

from django_belay.engine.interruptible import Interruption
from django_belay.engine.isolated.pipe import Pipe
from django_belay.engine.isolation import SPARING, ParkRequest, RevocationNotice
from django_belay.engine.run import Interrupted, Run
from django_belay.engine.services import Services
from django_belay.exceptions import Shutdown, Timeout

INTERRUPTIONS: dict[str, Interruption] = {one.__name__: one for one in (Timeout, Shutdown, Interrupted)}
INTERRUPTIONS[SPARING] = Interrupted
GATE_S = 1.0


def kill_own_group() -> None:
    """Kill this process and the job's subprocesses. At a debugger's prompt, it is in the supervisor's group."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(os.getpid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


class JobControl:
    """Reads the control pipe in a thread. Each message has the number of the assignment that it concerns."""

    def __init__(self, pipe: Pipe, services: Services) -> None:
        self._services = services
        self._changed = threading.Condition()
        self._run: Run | None = None
        self._number = 0
        self._is_closed = False
        threading.Thread(target=self._read, args=(pipe,), name="belay-control", daemon=True).start()

    def begin(self, run: Run) -> None:
        """Set the run of the next assignment. Raise ``EOFError`` if the worker process has died."""
        with self._changed:
            if self._is_closed:
                raise EOFError
            self._run = run
            self._number += 1
            self._changed.notify()

    def _read(self, pipe: Pipe) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                self._deliver(*pipe.receive())
        with self._changed:
            self._is_closed = True
            if self._run is not None and not self._run.has_ended:
                kill_own_group()

    def _deliver(self, number: int, message: ParkRequest | RevocationNotice | str) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._number >= number)  # It may have overtaken its assignment.
            run = self._run if self._number == number else None
        if run is None:
            return
        if isinstance(message, str):
            name, _, cancel_reason = message.partition(":")
            run.spares_undos = name == SPARING
            self._interrupt(run, INTERRUPTIONS[name], cancel_reason)
        elif isinstance(message, ParkRequest):
            self._services.held_slots.park(run)
        elif run.observer and run.observer.on_revocation:
            run.observer.on_revocation()

    def _interrupt(self, run: Run, reason: Interruption, cancel_reason: str) -> None:
        if reason is Interrupted:
            if run.cancel_stage:  # The worker process had not heard of that yet.
                return
            run.cancel_reason = cancel_reason
            if not run.prepare_interrupt():
                return
        if reason is Shutdown:
            run.note_shutdown()
            # Stop writing, because a released job can start on another worker immediately.
            self._services.gate.close(GATE_S)
        run.interrupt(reason)
