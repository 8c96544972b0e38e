"""A worker process and its replacement together keep the limits of one process."""

from __future__ import annotations

import socket
import threading
from types import SimpleNamespace

import pytest

from django_belay.engine.options import QueueOptions
from django_belay.engine.processes.ipc import UNKNOWN_QUEUE, Channel
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.worker import process
from tests.behaviour import supervised
from tests.behaviour.supervised import DEADLINE_S, eventually


class Worker:
    """A supervisor that the test advances, whose worker processes are threads. Jobs run until they are released."""

    def __init__(self, make_child, *, blocks_loop=False, **options):
        self.started, self.processes, self.threads = [], [], []
        self.releases = threading.Semaphore(0)

        def job():
            self.started.append(True)
            self.releases.acquire(timeout=2 * DEADLINE_S)

        async def blocking_job():
            job()

        child = make_child(blocking_job if blocks_loop else job, **options)
        self.add, self.services = child.add, child.bench.services
        self.supervisor = Supervisor(self.services, self.spawn, SupervisorOptions())
        self.pool = self.supervisor._pool

    def spawn(self):
        ours, theirs = socket.socketpair()
        name = f"bench:{len(self.processes)}"
        new = process.WorkerProcess(self.services, Channel(theirs), incarnation=name, inherits_slots=True)
        self.processes.append(new)
        self.threads.append(threading.Thread(target=new.run, daemon=True))
        self.threads[-1].start()
        return SimpleNamespace(pid=0), Channel(ours)

    def until(self, condition):
        def advance():
            self.supervisor._receive(0)
            self.supervisor._maintain_pool()
            return condition()

        eventually(advance)

    def run(self, *, added, started):
        for _ in range(added):
            self.add()
        self.until(lambda: len(self.started) >= started)
        assert sum(one.producer.claimed for one in self.processes) == started

    def recycle(self):
        new = self.pool.recycle(self.pool.members[-1], "the test asks for it")
        self.supervisor._register([new])
        self.until(lambda: new.state == "ready")
        return new

    def close(self):
        self.releases.release(100)
        for one in self.processes:
            one.stop(None)
        for thread in self.threads:
            thread.join(DEADLINE_S)
        supervised._stopped.append(self)


@pytest.fixture
def make_worker(make_child):
    workers = []

    def make(**options):
        workers.append(Worker(make_child, **options))
        return workers[-1]

    yield make
    for worker in workers:
        worker.close()


@pytest.mark.parametrize(
    "options",
    [
        {"concurrency": 3},
        pytest.param({"queues": {"default": QueueOptions(limit=3)}}, marks=pytest.mark.merge),
        pytest.param({"queues": {"default": QueueOptions(limit=3, min_limit=1)}}, marks=pytest.mark.merge),
    ],
)
def test_replacements_use_only_the_slots_that_earlier_processes_leave(make_worker, options):
    worker = make_worker(**options)
    for count in (1, 2):
        worker.run(added=1, started=count)
        new = worker.recycle()
        worker.until(lambda new=new: new.inherited is not None)
    worker.run(added=4, started=3)
    worker.releases.release()
    worker.run(added=0, started=4)


@pytest.mark.merge
def test_only_the_successor_of_a_terminated_process_inherits_its_slots(make_worker):
    worker = make_worker(concurrency=1, processes=2)
    worker.run(added=3, started=2)
    worker.processes[1].leave(DEADLINE_S)
    worker.until(lambda: worker.pool.members[-1].inherited and worker.pool.members[-1].status)
    assert [member.inherited for member in worker.pool.members] == [{}, {}, {"default": 1}]
    assert (worker.pool.members[-1].status["running"], len(worker.started)) == (0, 2)


@pytest.mark.merge
def test_abandoned_job_frees_its_slot(make_worker):
    worker = make_worker(concurrency=1)
    worker.run(added=2, started=1)
    new, old = worker.recycle(), worker.processes[0]
    worker.until(lambda: new.inherited)
    old.watchdog.abandon(*old.executor.active())
    worker.run(added=0, started=2)


@pytest.mark.merge
def test_jobs_on_a_blocked_event_loop_free_their_slots(make_worker, monkeypatch):
    worker = make_worker(concurrency=1, blocks_loop=True)
    worker.run(added=2, started=1)
    new = worker.recycle()
    worker.until(lambda: new.inherited)
    monkeypatch.setattr(worker.processes[0].executor.event_loop, "blocked_s", lambda: 3600)
    worker.run(added=0, started=2)


@pytest.mark.merge
def test_unresponsive_process_keeps_only_the_slots_of_its_leases(make_worker, monkeypatch):
    worker = make_worker(concurrency=2)
    worker.run(added=1, started=1)
    monkeypatch.setattr(worker.processes[0], "_send", lambda message: None)
    new = worker.recycle()
    assert new.inherited is None
    new.ready_since -= worker.services.options.lease_ttl_s
    worker.until(lambda: new.inherited == {UNKNOWN_QUEUE: 1} and not worker.processes[0]._claim_loop.is_alive)
    worker.run(added=2, started=2)
