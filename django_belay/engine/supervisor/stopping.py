"""Receive the supervisor's signals, and stop its worker processes."""

import math
import signal
import socket
import threading
import time
from contextlib import suppress
from functools import partial
from types import FrameType

from django_belay._platform import processes
from django_belay.engine.supervisor.process_pool import ProcessPool
from django_belay.engine.telemetry import format_count, worker_log

# The time that a worker process gets after the grace period to clean up, release its jobs and exit.
STOP_MARGIN_S = 12.0
# Signals this close together count as one, because a terminal and a wrapper script may both send them.
SIGNAL_DEBOUNCE_S = 0.75


class Signals:
    """Counts the requests to stop, notes those to pause, and wakes the main loop, which waits on ``wake_in``."""

    def __init__(self) -> None:
        self.stops = 0
        self.is_paused = False
        self._signalled_at = 0.0
        self.wake_in, self._wake_out = socket.socketpair()
        self._wake_out.setblocking(False)
        self.wake_in.setblocking(False)

    def install(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        processes.on_terminate(self._on_signal)
        signal.signal(signal.SIGINT, self._on_signal)
        for number, is_paused in processes.PAUSE_SIGNALS.items():
            signal.signal(number, partial(self._on_pause_signal, is_paused))

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if not self.stops or time.monotonic() - self._signalled_at > SIGNAL_DEBOUNCE_S:
            self.stops += 1
            self._signalled_at = time.monotonic()
        self.wake()

    def _on_pause_signal(self, is_paused: bool, _number: int, _frame: FrameType | None) -> None:
        # A signal handler must not take locks, so the main loop notifies the worker processes.
        self.is_paused = is_paused
        self.wake()

    def wake(self) -> None:
        # If the buffer is full, a wake-up is already pending. If the socket is closed, none is needed.
        with suppress(OSError):
            self._wake_out.send(b"!")

    def clear_wakes(self) -> None:
        with suppress(BlockingIOError):
            while self.wake_in.recv(4096):
                pass


class Stopping:
    """Asks the worker processes to stop, and kills them at the deadline or at a second signal."""

    def __init__(self, pool: ProcessPool, signals: Signals, *, grace_s: float) -> None:
        self._pool = pool
        self._signals = signals
        self._grace_s = grace_s
        self._deadline = math.inf
        self.has_begun = False

    def begin(self) -> None:
        self.has_begun = True
        self._deadline = time.monotonic() + self._grace_s + STOP_MARGIN_S
        for member in self._pool.members:
            self._pool.stop(member, self._grace_s)

    def enforce(self) -> bool:
        """Kill the processes if it is time to. Return whether a second signal was the reason."""
        if self._signals.stops > 1:
            worker_log.warning(
                "Received a second signal; stopping now. Running jobs will be reclaimed later."
            )
            self._pool.kill_all()
            return True
        if time.monotonic() > self._deadline:
            count = len(self._pool.members)
            noun = "process" if count == 1 else "processes"
            worker_log.error("Killing %d worker %s that did not exit in time.", count, noun)
            self._pool.kill_all()
        return False


def format_stop_message(running: int, grace_s: float) -> str:
    if not running:
        return "Stopping. No jobs are running."
    jobs = format_count(running, "job")
    return f"Stopping. Waiting up to {grace_s:g} s for {jobs} to finish. Press Ctrl-C again to stop now."
