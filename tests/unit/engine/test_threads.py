"""How many threads run the claimed jobs."""

import threading
from queue import Queue
from types import SimpleNamespace

import pytest

from django_belay.engine.worker import threads
from django_belay.engine.worker.threads import AWAKE_THREADS, MAX_START_GAP_S, Threads

DEADLINE_S = 20
SLOTS = 10


class Process:
    """Threads whose jobs finish when they are told to, on a clock that advances only while they are watched."""

    def __init__(self, monkeypatch):
        self.now, self.cpu_s = 0.0, 0.0
        self.running, self.watches = Queue(), Queue()
        self.is_over = threading.Event()
        self.unfinished = []
        monkeypatch.setattr(threads, "monotonic", self._read_clock)
        monkeypatch.setattr(threads, "process_time", lambda: self.cpu_s)
        monkeypatch.setattr(threads, "sleep", self._sleep)
        self.is_writing = False
        self.threads = Threads(self._execute, is_writing=lambda: self.is_writing, on_exit=lambda: None)

    def _read_clock(self):
        self.now += 1e-6
        return self.now

    def _sleep(self, seconds):
        self.watches.put(has_passed := threading.Event())
        while not (has_passed.wait(0.01) or self.is_over.is_set()):
            pass

    def _execute(self, run):
        self.running.put(run)
        run.may_finish.wait()  # With a timeout, the next job would start without another thread.

    def claim(self, count):
        for _ in range(count):
            self.unfinished.append(run := SimpleNamespace(may_finish=threading.Event()))
            self.threads.add(run)
        self.threads.start(len(self.unfinished))

    def expect_starts(self, count):
        return [self.running.get(timeout=DEADLINE_S) for _ in range(count)]

    def watch(self, *, cores, finishing=()):
        """Let one period of watching pass, in which each of the ``finishing`` jobs is followed by the next."""
        has_passed = self.watches.get(timeout=DEADLINE_S)
        assert self.running.empty()
        for run in finishing:
            run.may_finish.set()
        started = self.expect_starts(len(finishing))
        self.now += MAX_START_GAP_S
        self.cpu_s += cores * MAX_START_GAP_S
        has_passed.set()
        return started


@pytest.fixture
def process(monkeypatch):
    process = Process(monkeypatch)
    yield process
    process.is_over.set()
    for run in process.unfinished:
        run.may_finish.set()
    process.threads.stop()
    assert process.threads.join(DEADLINE_S)


def test_few_threads_run_jobs_that_keep_one_core_busy(process):
    process.claim(SLOTS)
    running = process.expect_starts(AWAKE_THREADS)
    for _ in range(SLOTS - AWAKE_THREADS):
        running += process.watch(cores=0.9, finishing=[running.pop(0)])


@pytest.mark.parametrize(
    ("cores", "finished"),
    [(0.0, 0), (1.0, 0), (0.2, 1), (2.5, 1)],
    ids=["wait for each other", "compute at length", "wait briefly", "compute without the GIL"],
)
def test_every_job_gets_a_thread_if_the_jobs(process, cores, finished):
    process.claim(SLOTS)
    running = process.expect_starts(AWAKE_THREADS)
    process.watch(cores=cores, finishing=running[:finished])
    process.expect_starts(SLOTS - AWAKE_THREADS - finished)


def test_every_job_gets_a_thread_while_steps_are_written(process):
    process.claim(SLOTS)
    running = process.expect_starts(AWAKE_THREADS)
    process.is_writing = True
    process.watch(cores=0.9, finishing=running[:1])
    process.expect_starts(SLOTS - AWAKE_THREADS - 1)


def test_idle_worker_starts_jobs_at_once_beside_long_ones(process):
    process.claim(AWAKE_THREADS)
    process.expect_starts(AWAKE_THREADS)
    process.now += 1
    process.claim(SLOTS - AWAKE_THREADS)
    process.expect_starts(SLOTS - AWAKE_THREADS)
    assert process.watches.empty()


def test_jobs_that_keep_waiting_are_held_back_ever_more_rarely(process):
    for _ in range(2):
        process.now += 1.2 * MAX_START_GAP_S
        process.claim(AWAKE_THREADS + 1)
        process.expect_starts(AWAKE_THREADS)
        process.watch(cores=0)
        process.expect_starts(1)
    process.now += 1.2 * MAX_START_GAP_S
    process.claim(AWAKE_THREADS + 1)
    process.expect_starts(AWAKE_THREADS + 1)
