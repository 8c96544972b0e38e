"""Run a mix, and record what happened."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any

from django_belay import step
from django_belay.engine.interruptible import Resource
from django_belay.engine.options import WorkerOptions
from django_belay.engine.run import Run, current_run
from django_belay.engine.services import Services
from django_belay.records.slices import hash_key, to_ms
from django_belay.records.step_limits import StepLimit
from django_belay.storage.base import QueueRow, Storage
from tests.behaviour.simulation.mix import PERIODS, Mix, Queue
from tests.behaviour.simulation.virtual_time import VirtualTime
from tests.behaviour.simulation.worker import Worker
from tests.behaviour.workbench import Workbench

URGENT = -10
#: A queue's woken jobs are late after a period and this: two seconds for each of the two levels of a priority.
LATE_S = 4


@dataclass
class Caller:
    """A job that calls the limit.

    Attributes:
        left: The number of calls that have yet to start.
        asked_at: When it first ran.
        served_at: When its first call started.
    """

    queue: Queue
    key: int
    left: int
    added_at: float
    asked_at: float | None = None
    served_at: float | None = None


@dataclass
class Bystander:
    """A job that doesn't call the limit, and has the priority of its queue's backlog.

    Attributes:
        work_s: The time that the callers before it, which have yet to start, would need without the step's limit.
    """

    added_at: float
    work_s: float
    started_at: float = math.inf


@dataclass
class Connections(Resource):
    """The database connections of a worker. A run keeps one from its start to its end."""

    size: int
    holders: set[Run] = field(default_factory=set)
    waiting: list[Run] = field(default_factory=list)

    def is_scarce(self) -> bool:
        return len(self.holders) + len(self.waiting) > self.size

    def take(self, run: Run) -> bool:
        if run not in self.waiting:
            self.waiting.append(run)
        if len(self.holders) < self.size and self.waiting[0] is run:
            self.holders.add(self.waiting.pop(0))
            run.resources["connection"] = self
        return run in self.holders


class Site:
    """A worker for each queue, and the jobs and events of a mix.

    Attributes:
        calls: The times at which the calls of each key started.
        queues_served: The time and the queue of each call.
        starts: The times at which the runs of each queue started.
        first_starts: The same for the first run of each job.
        units: The number of units that the storage has given out.
        demand: For each key and some times, whether jobs that could get a slot were waiting for it.
        interrupted: The number of runs that a crash has ended.
        unparked: The number of runs that were still there long after their workers had asked them to park.
    """

    def __init__(self, mix: Mix, storage: Storage, loop: VirtualTime) -> None:
        self.mix, self.storage, self.loop = mix, storage, loop
        self.callers: list[Caller] = []
        self.calls: defaultdict[int, list[float]] = defaultdict(list)
        self.queues_served: list[tuple[float, Queue]] = []
        self.starts: defaultdict[str, list[float]] = defaultdict(list)
        self.first_starts: defaultdict[str, list[float]] = defaultdict(list)
        self.bystanders: list[Bystander] = []
        self.demand: defaultdict[int, list[tuple[float, bool]]] = defaultdict(list)
        self.units = self.interrupted = self.unparked = 0
        self.urgent: Caller | None = None
        self.newcomer: Caller | None = None
        self.paused: set[str] = set()
        self.pause_ends_at = 0.0
        self.workers: dict[str, Worker] = {}
        self._all_workers: list[Worker] = []
        self._connections = {one.name: Connections(one.usable_slots) for one in mix.queues}
        self._slow_until: defaultdict[str, dict[int, float]] = defaultdict(dict)  # By queue and caller.
        # A queue's last outage or end of a run.
        self._active_at: defaultdict[str, float] = defaultdict(float)
        self._other_ends_at = 0.0
        self._is_over = False
        self._bench = Workbench(storage, loop)  # type: ignore[arg-type]
        self._define_jobs()

    def run(self) -> None:
        """Run the mix, and then leave it without workers for a minute."""
        mix, at = self.mix, self.loop.call_at
        if mix.is_spread:
            self._spread_units()
        for queue in mix.queues:
            self._add_backlog(queue)
            self._start_worker(queue)
            if queue.outage:
                at(mix.outage[0], self._begin_outage, queue)
                at(mix.outage[1], self._end_outage, queue)
        self._add_bystander()
        at(mix.duration_s / 3, self._add_bystander)
        at(mix.urgent_at, self._add_urgent)
        at(mix.newcomer_at, self._add_newcomer)
        if mix.retry_after_at:
            at(mix.retry_after_at, self._pause_limit)
        self.loop.call_soon(self._note_demand)
        self.sleep(mix.duration_s)
        self._stop()

    def _stop(self) -> None:
        self._is_over = True
        for worker in self.workers.values():
            worker.stop(crash=worker.has_crashed)
        self.sleep(10)
        self.unparked = self._count_running()
        self.interrupted += self.unparked
        for worker in self._all_workers:
            worker.stop(crash=True)
        self.sleep(50)
        assert not self._count_running()

    def sleep(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))
        if self.loop.errors:
            raise self.loop.errors[0]

    def can_get_slot(self, queue: Queue) -> bool:
        """Return whether a queue is served, and has a slot for each of its keys that no slow call is using."""
        keys = {one.key for one in self.callers if one.queue is queue and one.left > 0}
        in_use = sum(until > self.loop.time() for until in self._slow_until[queue.name].values())
        is_served = self.workers[queue.name].is_up and queue.name not in self.paused
        return is_served and queue.usable_slots - in_use >= len(keys)

    def _count_running(self) -> int:
        return sum(len(worker.runs) for worker in self._all_workers)

    # The jobs.

    def _define_jobs(self) -> None:
        mix, loop = self.mix, self.loop
        options: dict[str, Any] = {"rate": "api", "rate_key": "key" if mix.keys > 1 else None}

        @step(name="call", **options)
        def call(caller: int, key: int, number: int) -> None:
            self._note_call(caller)
            loop.sleep(mix.step_s)

        @step(name="acall", **options)
        async def acall(caller: int, key: int, number: int) -> None:
            self._note_call(caller)
            if mix.gathered_step_s > mix.rate.period_s:
                self._slow_until[self.callers[caller].queue.name][caller] = loop.time() + mix.gathered_step_s
            await asyncio.sleep(mix.gathered_step_s)

        def in_a_loop(tenant: int, caller: int, key: int, count: int) -> None:
            while not self._connect():
                loop.sleep(0.02)
            for number in range(count):
                call(caller, key, number)

        async def in_a_gather(tenant: int, caller: int, key: int, count: int) -> None:
            while not self._connect():
                await asyncio.sleep(0.02)
            await asyncio.gather(*(acall(caller, key, number) for number in range(count)))

        def other(tenant: int, queue: str) -> None:
            while not self._connect():
                loop.sleep(0.02)
            own = mix.queues[0]  # A job gets a slot, and then waits behind the others that lack a connection.
            gap_s = mix.other_s / (own.slots - own.usable_slots + 1)
            # If these jobs all ended at once, no slot would be free in between.
            self._other_ends_at = max(self._other_ends_at, loop.time()) + gap_s
            loop.sleep(self._other_ends_at - loop.time())
            self._add_other(queue)

        def bystander(tenant: int, number: int) -> None:
            self.bystanders[number].started_at = loop.time()

        for kind, function in ("single", in_a_loop), ("loop", in_a_loop), ("gather", in_a_gather):
            self._bench.define(function, kind)
        self._bench.define(other, "other")
        self._bench.define(bystander, "bystander")

    def _connect(self) -> bool:
        run = current_run.get()
        assert run is not None
        return self._connections[run.job.queue].take(run)

    def _note_call(self, number: int) -> None:
        caller, now = self.callers[number], self.loop.time()
        caller.left -= 1
        caller.served_at = caller.served_at or now
        self.calls[caller.key].append(now)
        self.queues_served.append((now, caller.queue))

    def _add(self, queue: Queue, kind: str, tenant: int, count: int, priority: int) -> Caller:
        caller = Caller(queue, tenant % self.mix.keys, count, self.loop.time())
        arguments = {"tenant": tenant, "caller": len(self.callers), "key": caller.key, "count": count}
        self.callers.append(caller)
        self._bench.add(kind, queue=queue.name, priority=priority, input=arguments)
        self._poke()
        return caller

    def _add_other(self, queue: str) -> None:
        self._bench.add("other", queue=queue, input={"tenant": 0, "queue": queue})

    def _add_backlog(self, queue: Queue) -> None:
        allowed, total_weight = self.mix.rate.allowed, sum(one.weight for one in self.mix.queues)
        calls = PERIODS * allowed * queue.weight // total_weight + 2 * allowed
        jobs = max(calls, queue.tenants) if queue.shape == "single" else queue.tenants
        if queue.calls_per_job:
            jobs = -(-calls // queue.calls_per_job)
        for number in range(jobs):
            self._add(queue, queue.shape, number % queue.tenants, -(-calls // jobs), queue.priority)
        for _ in range(queue.standing):
            self._add_other(queue.name)

    def _add_bystander(self) -> None:
        mix, queue = self.mix, self.mix.queues[0]
        ahead = [one.left for one in self.callers if one.queue is queue and one.asked_at is None]
        work_s = len(ahead) * mix.gathered_step_s if queue.shape == "gather" else sum(ahead) * mix.step_s
        if queue.rate:  # Each of them also counts against the queue's own rate, however many slots it has.
            work_s = max(work_s, len(ahead) * queue.rate.period_s / queue.rate.allowed * queue.usable_slots)
        arguments = {"tenant": 0, "number": len(self.bystanders)}
        self.bystanders.append(Bystander(self.loop.time(), work_s))
        self._bench.add("bystander", queue=queue.name, priority=queue.priority, input=arguments)
        self._poke()

    def _add_urgent(self) -> None:
        self.urgent = self._add(self.mix.queues[0], "single", 0, 1, URGENT)

    def _add_newcomer(self) -> None:
        if (queue := self.mix.queues[0]).is_fair:
            self.newcomer = self._add(queue, "single", 1000, 1, queue.priority)

    # The workers and events.

    def _start_worker(self, queue: Queue) -> None:
        options = WorkerOptions(
            queues={queue.name: queue.options},
            other_queues={other.name: other.options for other in self.mix.queues if other is not queue},
            rates={"api": (self.mix.rate,)},
            serves_dynamic_queues=False,
            busy_poll_s=0.25,
            idle_poll_s=1.0,
        )
        storage: Any = _ObservedStorage(self)
        services = Services(storage, self.loop, self._bench.services.registry, options)
        worker = self.workers[queue.name] = Worker(self.loop, services, f"sim{len(self._all_workers)}:1")
        self._all_workers.append(worker)
        worker.on_started, worker.on_finished = self._note_start, self._note_finish
        self._apply_pauses()

    def _note_start(self, run: Run) -> None:
        self.starts[run.job.queue].append(self.loop.time())
        if run.is_first:
            self.first_starts[run.job.queue].append(self.loop.time())
        if run.job.kind not in ("other", "bystander"):
            caller = self.callers[run.job.input["caller"]]  # type: ignore[index,call-overload]
            caller.asked_at = caller.asked_at or self.loop.time()

    def _note_finish(self, run: Run) -> None:
        self._connections[run.job.queue].holders.discard(run)
        self._active_at[run.job.queue] = self.loop.time()

    def _poke(self) -> None:
        for worker in self.workers.values():
            worker.slots.poke()

    def _apply_pauses(self) -> None:
        for worker in self.workers.values():
            worker.services.queues.apply([QueueRow(name=name, opts={}, paused=True) for name in self.paused])
        self._poke()

    def _begin_outage(self, queue: Queue) -> None:
        if queue.outage == "pause":
            self.paused.add(queue.name)
            self._apply_pauses()
        else:
            self._active_at[queue.name] = self.loop.time()
            self.interrupted += len(self.workers[queue.name].runs) * (queue.outage == "crash")
            self.workers[queue.name].stop(crash=queue.outage == "crash")

    def _end_outage(self, queue: Queue) -> None:
        if self._is_over:
            return
        self.paused.discard(queue.name)
        self._apply_pauses()
        if queue.outage != "pause":
            self._start_worker(queue)

    def _spread_units(self) -> None:
        limit, now = StepLimit.from_rates("api", [self.mix.rate], hash_key("")), self.loop.now()
        for number in range(limit.allowed):
            taken_at = now - limit.cycle * number / limit.allowed
            self.storage.debit_counters([(*limit.get_slice(limit.quotas[0], taken_at), 1)], now=now)

    def _pause_limit(self) -> None:
        self.pause_ends_at = self.loop.time() + 2.5 * self.mix.rate.period_s
        until, now = to_ms(self.loop.now()) + 2500 * self.mix.rate.period_s, self.loop.now()
        keys = [str(key) for key in range(self.mix.keys)] if self.mix.keys > 1 else [""]
        limits = (StepLimit.from_rates("api", [self.mix.rate], hash_key(key)) for key in keys)
        self.storage.debit_counters([(limit.pause_bucket, until, 1) for limit in limits], now=now)

    def _note_demand(self) -> None:
        """Note whether the waiters that have the turn could get a slot, and want at least a period's units of each key.

        A queue that can't offer a slot has its turns until its woken jobs are late, since it may only be slow to claim.
        """
        if self._is_over:
            return
        now, wanted = self.loop.time(), Counter[int]()
        queues = {queue.name for queue in self.mix.queues if self.can_get_slot(queue)}
        blocked = {queue.name for queue in self.mix.queues} - queues - self.paused
        if any(now < self._active_at[name] + self.mix.rate.period_s + LATE_S for name in blocked):
            queues.clear()
        for caller in self.callers:
            if caller.asked_at is not None and caller.queue.name in queues:
                wanted[caller.key] += max(caller.left, 0)
        for key in range(self.mix.keys):
            self.demand[key].append((now, wanted[key] >= self.mix.rate.allowed and now > self.pause_ends_at))
        self.loop.call_later(self.mix.rate.period_s / 7, self._note_demand)


class _ObservedStorage:
    """Counts the units that are taken, and stands in for notifications."""

    def __init__(self, site: Site) -> None:
        self._site, self._storage = site, site.storage

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    def pinned_to(self, jobs: object) -> _ObservedStorage:
        return self

    def take_step_unit(self, *arguments: Any, **options: Any) -> Any:
        refusal = self._storage.take_step_unit(*arguments, **options)
        self._site.units += refusal is None
        return refusal

    def wake_step_waiters(self, *arguments: Any, **options: Any) -> Any:
        self._site._poke()
        return self._storage.wake_step_waiters(*arguments, **options)
