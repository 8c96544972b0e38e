"""Give a job's debugger the terminal of the worker's command.

The processes that run jobs read the null device, and are not in the terminal's foreground. One borrows the terminal
only while it shows a prompt, so a job that calls ``input()`` still gets ``EOFError`` instead of waiting forever.
"""

import math
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress

from django_belay._compat.debugger import patch_pdb
from django_belay.engine.processes.parent_program import program
from django_belay.engine.run import Run, active_run
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.utils.imports import when_imported

if sys.platform == "win32":  # Not through the package, which every process loads.
    from django_belay._platform.windows import terminals
else:
    from django_belay._platform.posix import terminals

TURN_POLL_S = 0.05


class _Session:
    """All threads share one ``Pdb``, so a thread keeps it from its breakpoint until it continues or its run ends."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._run: Run | None = None
        self._prompted_at = -math.inf
        self.prompting: threading.Thread | None = None

    @property
    def _is_taken(self) -> bool:
        thread, run = self._thread, self._run
        return bool(thread and thread.is_alive() and (self.prompting or not (run and run.has_ended)))

    @property
    def closed_s(self) -> float:
        """The time since a prompt was last open."""
        return 0.0 if self.prompting else time.monotonic() - self._prompted_at

    def enter(self) -> None:
        run = active_run()
        with run.timeout_paused() if run else nullcontext():
            while not self._try_enter(run):
                time.sleep(TURN_POLL_S)

    def _try_enter(self, run: Run | None) -> bool:
        with self._lock:
            if self._is_taken and self._thread is not threading.current_thread():
                return False
            self._thread, self._run = threading.current_thread(), run or self._run
            return True

    def leave(self) -> None:
        if self._thread is threading.current_thread() and not self.prompting:
            self._thread = self._run = None

    @contextmanager
    def prompt(self, reads_input: bool) -> Iterator[None]:
        if is_prompting():  # The "debug" command starts another debugger.
            yield
            return
        self.enter()
        run = active_run()
        with ExitStack() as stack:
            self.prompting = threading.current_thread()
            stack.callback(self._close_prompt)
            if run:
                stack.enter_context(run.timeout_paused())
            if reads_input and not _borrow_terminal(stack) and run:
                worker_log.warning(
                    "Job %s (%s) reached a breakpoint, but the worker has no terminal.",
                    run.job.id,
                    run.job.kind,
                    extra=job_log_fields(run.job),
                )
            yield

    def _close_prompt(self) -> None:
        self._prompted_at, self.prompting = time.monotonic(), None


session = _Session()


def _borrow_terminal(stack: ExitStack) -> bool:
    with suppress(OSError):
        if program.terminal:
            return stack.enter_context(terminals.borrow(*program.terminal))
    return False


def is_prompting() -> bool:
    """Return whether the calling thread is at the debugger's prompt."""
    return session.prompting is threading.current_thread()


def install() -> None:
    when_imported("pdb", _patch)


def _patch() -> None:
    patch_pdb(before_trace=session.enter, around_prompt=session.prompt, after_trace=session.leave)


@contextmanager
def share_terminal() -> Iterator[None]:
    """Offer this command's terminal, if it has one, to the processes that it starts."""
    program.terminal = program.terminal or terminals.find()
    try:
        yield
    finally:
        if program.terminal:
            with suppress(OSError):
                terminals.restore_echo(*program.terminal)
