"""The worker process's view of a job that runs in a separate process.

The rest is in ``engine/isolated/``. This module keeps its name because stored errors contain the path of ``ProcessDied``.
"""

import contextlib
from collections.abc import Callable
from typing import Any

from django_belay.engine.interruptible import Interruption
from django_belay.engine.run import CancelStage, Interrupted, Run
from django_belay.exceptions import LeaseLost, ProcessDied

__all__ = ["IsolatedRun", "ProcessDied"]

#: Names ``Interrupted`` in a message to the job's process, if it must spare a step that has an undo.
SPARING = "Sparing"


class ParkRequest:
    """The message of ``IsolatedRun.request_park()``."""


class RevocationNotice:
    """Tells a task's process to call ``RunObserver.on_revocation``."""


class IsolatedRun(Run):
    """A run whose code executes in a separate process.

    The first interrupt is forwarded so that ``finally`` blocks run, and the second kills the process. A lost
    lease kills it immediately, because the job may already be running elsewhere.
    """

    __slots__ = ("_interrupt_count", "_kill", "_send", "status")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._send: Callable[[object], None] | None = None
        self._kill: Callable[[], None] | None = None
        self._interrupt_count = 0
        self.status: int | None = None

    @property
    def is_interrupted(self) -> bool:
        """Whether the process was killed. A forwarded interrupt does not count, as the job can ignore it."""
        return self._interrupt_count > 1

    def attach(self, send: Callable[[object], None], kill: Callable[[], None]) -> None:
        """Connect the run to its process and forward any pending interrupt."""
        with self._lock:
            self._send, self._kill = send, kill
            self.has_begun = True  # If the process reports an outcome, it knows better.
        if self.pending is not None:
            self.interrupt(self.pending)

    def detach(self) -> None:
        """Disconnect the run from a process that has reported its outcome or exited."""
        with self._lock:
            self._send = self._kill = None

    def request_park(self) -> None:
        """Tell the job's process to park the run if one of its steps is waiting in place."""
        self.send(ParkRequest())

    def send(self, message: object) -> None:
        """Send a message to the job's process, if it has one. Any thread may call this."""
        with self._lock, contextlib.suppress(OSError):
            if self._send is not None:
                self._send(message)

    def advance_cancel(self, stage: CancelStage) -> None:
        super().advance_cancel(stage)
        if stage is CancelStage.CLEANUP and self.allow_cleanup():
            self._interrupt_count = 0

    def set_undoable(self, steps: tuple[str, ...]) -> None:
        with self._lock:
            self.undoable_steps = steps
            # The step began before the interrupt arrived, so the job's process has ignored that.
            if steps and self.spares_undos and self.pending is Interrupted and self._interrupt_count < 2:
                self.pending, self._interrupt_count = None, 0

    def interrupt(self, reason: Interruption) -> bool:
        if self._kill is None:
            return super().interrupt(reason)
        with self._lock:
            if self.has_ended:
                return False
            if self.pending is None:
                self.pending = reason
            self._interrupt_count += 1
            send, kill = self._send, self._kill
            if send is None or kill is None:
                return True
            if self._interrupt_count > 1 or self.pending is LeaseLost:
                kill()
            else:
                with contextlib.suppress(OSError):
                    is_sparing = self.spares_undos and self.pending is Interrupted
                    send(f"{SPARING if is_sparing else self.pending.__name__}:{self.cancel_reason}")
        return True
