"""Decide how many threads run a worker process's claimed jobs.

Only one thread runs Python at a time, and each switch between threads takes CPU time. Short jobs are therefore fastest
if a few threads run them one after another. That holds while those threads keep starting jobs, and keep about one core
busy. Otherwise the jobs wait, take long or compute without the GIL, and every claimed job gets a thread. Every job also
gets one while steps are being recorded, because concurrent steps share their writes.
"""

import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from time import monotonic, process_time, sleep

from django_belay.engine.loop import Loop
from django_belay.engine.run import Run

#: The number of threads that run short jobs.
AWAKE_THREADS = 3
#: The next claim is due when no more than this many jobs are unstarted.
MAX_UNSTARTED = 1
#: Other threads join if no job has started for this long.
MAX_START_GAP_S = 0.01
#: The least and the most cores that the process uses if its jobs are limited by the interpreter.
BUSY_CORES = (0.5, 1.3)
#: The longest that every job gets a thread before a few threads are tried again.
MAX_UNLIMITED_S = 0.5
#: If no job has started for this long, the next ones get threads at once.
QUIET_S = 0.02

_Wakeups = SimpleQueue[bool]  # False makes a thread exit.


class Threads:
    """Passes queued runs to ``execute`` in its threads, in order.

    Only one idle thread is woken at a time, and it wakes the next. So one thread runs a burst of jobs that never wait.
    """

    def __init__(
        self, execute: Callable[[Run], None], *, is_writing: Callable[[], bool], on_exit: Callable[[], None]
    ) -> None:
        self._execute = execute
        self._is_writing = is_writing
        self._on_exit = on_exit
        self._queued: deque[Run] = deque()
        self.add = self._queued.append
        self._threads: dict[threading.Thread, _Wakeups] = {}
        self._idle: list[_Wakeups] = []  # A stack, so that the same threads stay in use.
        self._awake: set[_Wakeups] = set()
        self._is_waking = False
        self._started_at = 0.0  # When a run last started.
        self._unlimited_until = 0.0  # Until then, every run gets a thread.
        self._unlimited_s = MAX_START_GAP_S
        self._has_few = threading.Event()
        self._is_held_back = threading.Event()
        self._watcher = Loop("threads", self._watch, wake=self._is_held_back.set)

    def start(self, count: int) -> None:
        """Start the queued runs, with at least ``count`` threads. Raise ``RuntimeError`` if one can't be created."""
        if self._queued and monotonic() - self._started_at > QUIET_S:
            self._lift_limit(MAX_START_GAP_S)
        self._wake_thread()
        while len(self._threads) < count:
            if not self._watcher.is_alive and len(self._threads) >= AWAKE_THREADS:
                self._watcher.start()
            wakeups: _Wakeups = SimpleQueue()
            name = f"belay-job-{len(self._threads) + 1}"
            # A daemon thread, so that a hung job cannot keep a stopping process alive.
            thread = threading.Thread(target=self._work, args=(wakeups,), name=name, daemon=True)
            thread.start()
            self._threads[thread] = wakeups

    def is_saturated(self) -> bool:
        """Return whether several threads are running short jobs, so that more jobs could not run any sooner.

        This is false while every job gets a thread.
        """
        return len(self._awake) > 1

    def wait_for_starts(self, timeout_s: float) -> None:
        """Wait until few runs are unstarted."""
        if len(self._queued) > MAX_UNSTARTED:
            self._has_few.clear()
            if len(self._queued) > MAX_UNSTARTED:
                self._has_few.wait(timeout_s)

    def _watch(self) -> None:
        """Wait until a run has to wait for the awake threads, and give it another if they don't keep up."""
        self._is_held_back.wait()
        self._is_held_back.clear()
        while self._queued and (since := monotonic()) > self._unlimited_until:
            cpu_s, started_at = process_time(), self._started_at
            sleep(max(started_at + MAX_START_GAP_S - since, MAX_START_GAP_S / 2))
            cores = (process_time() - cpu_s) / (monotonic() - since)
            if not self._queued:
                return
            if self._is_writing() or not BUSY_CORES[0] <= cores <= BUSY_CORES[1]:
                self._lift_limit(self._unlimited_s)
                self._unlimited_s = min(self._unlimited_s * 2, MAX_UNLIMITED_S)
            elif self._started_at == started_at:
                self._lift_limit(MAX_START_GAP_S)
            else:
                self._unlimited_s = max(self._unlimited_s / 2, MAX_START_GAP_S)
            self._wake_thread()

    def stop(self) -> None:
        """Make each thread exit as soon as it is idle."""
        self._watcher.stop()
        for wakeups in self._threads.values():
            wakeups.put(False)

    def join(self, timeout_s: float) -> bool:
        """Wait for the threads and return whether they have all exited."""
        for thread in self._threads:
            thread.join(timeout_s)
            if thread.is_alive():
                return False
        return True

    def _lift_limit(self, seconds: float) -> None:
        self._unlimited_until = max(self._unlimited_until, monotonic() + seconds)
        self._awake.clear()  # Their jobs may take hours.

    def _wake_thread(self) -> None:
        if self._is_waking or not self._queued:
            return
        if len(self._awake) >= AWAKE_THREADS:
            if not self._is_held_back.is_set():
                self._is_held_back.set()
            return
        try:
            wakeups = self._idle.pop()
        except IndexError:  # The next thread that becomes idle calls this.
            return
        self._is_waking = True
        wakeups.put(True)

    def _work(self, wakeups: _Wakeups) -> None:
        try:
            while self._wait(wakeups):
                self._is_waking = False
                while self._run_next(wakeups):
                    pass
        finally:
            self._on_exit()

    def _wait(self, wakeups: _Wakeups) -> bool:
        self._awake.discard(wakeups)
        self._idle.append(wakeups)
        self._wake_thread()
        return wakeups.get()

    def _run_next(self, wakeups: _Wakeups) -> bool:
        """Run the first queued run, and return whether there was one."""
        try:
            run = self._queued.popleft()
        except IndexError:
            return False
        run.started_at = self._started_at = monotonic()
        if self._started_at > self._unlimited_until:
            self._awake.add(wakeups)
        if len(self._queued) <= MAX_UNSTARTED and not self._has_few.is_set():
            self._has_few.set()
        self._wake_thread()
        self._execute(run)
        return True
