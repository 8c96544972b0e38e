"""A worker with the real claim loop, planner, held slots, runner and waker, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from typing import Any

from django_belay.engine.execution.runner import Runner
from django_belay.engine.run import AsyncRun, Run
from django_belay.engine.services import Services
from django_belay.engine.supervisor.waker import Waker
from django_belay.engine.worker.async_executor import AsyncExecutor
from django_belay.engine.worker.leases import LeaseTracker
from django_belay.engine.worker.producer import Producer
from django_belay.engine.worker.slots import Slots
from django_belay.engine.worker.successors import Successors
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.storage.base import Ack
from tests.behaviour.simulation.virtual_time import VirtualTime

#: The time that a storage call of an async job or a claim round takes.
LATENCY_S = 0.002


class _Slots(Slots):
    def __init__(self, loop: VirtualTime) -> None:
        super().__init__()
        self._loop, self._event = loop, Future[None]()
        self._wake = self  # type: ignore[assignment]

    def set(self) -> None:
        if not self._event.done():
            self._event.set_result(None)

    def is_set(self) -> bool:
        return self._event.done()

    def wait(self, timeout_s: float, *, completions: int) -> bool:
        self._wake_after = completions
        if 0 < completions <= len(self._released):
            self.set()
        self._loop.sleep(timeout_s, self._event)
        self._loop.sleep(LATENCY_S)
        is_woken, self._event, self._wake_after = self._event.done(), Future(), 0
        return is_woken


class _Acks:
    """Writes each ack at once."""

    pending = 0

    def __init__(self, write: Callable[[Ack], None]) -> None:
        self.put, self.logs = write, self

    def submit(self, acks: Sequence[Ack], wait: bool) -> list[None]:
        for ack in acks:
            self.put(ack)
        return [None] * len(acks)

    def take_deferred(self) -> list[Ack]:
        return []

    def _ignore(self, *arguments: object) -> None:
        pass

    complete = get_closed = forget = set_deferring = _ignore


class _BlockingCalls:
    """Makes the storage calls of async jobs, which must not find a running event loop."""

    async def call(self, function: Callable[[], Any]) -> Any:
        await asyncio.sleep(LATENCY_S)
        loop = asyncio.get_running_loop()
        asyncio._set_running_loop(None)
        try:
            return function()
        finally:
            asyncio._set_running_loop(loop)


class Worker:
    """It is also the executor of its claim loop.

    Attributes:
        runs: The runs that have a slot.
        has_crashed: If true, its runs write nothing more.
    """

    isolation = None

    def __init__(self, loop: VirtualTime, services: Services, name: str) -> None:
        self._loop, self.services, self.slots = loop, services, _Slots(loop)
        self.runs: list[Run] = []
        self.is_up, self.has_crashed = True, False
        self.on_started: Callable[[Run], None] = lambda run: None
        self.on_finished: Callable[[Run], None] = lambda run: None
        self.threads = self
        self._tasks: set[asyncio.Task[None]] = set()
        acks: Any = _Acks(self._write)
        self.successors = Successors(services, self.slots, acks)
        self._runner = Runner(services, acks.submit)
        self._async = AsyncExecutor(
            services, self._runner, on_finished=lambda run, acks: self._finish(run), on_error=self._fail
        )
        self._async._blocking = _BlockingCalls()  # type: ignore[assignment]
        self._producer = Producer(
            services,
            self._runner,
            self,  # type: ignore[arg-type]
            acks=acks,
            leases=LeaseTracker(lambda message: None),
            slots=self.slots,
            watchdog=Watchdog(grace_s=1),
            incarnation=name,
        )
        self._waker = Waker(services)
        loop.spawn(self._claim)
        loop.call_soon(self._wake)

    def stop(self, *, crash: bool = False) -> None:
        """Stop claiming and waking. After a crash, its jobs stay ``running`` until they are reclaimed."""
        self.is_up, self.has_crashed = False, crash
        self.slots.poke()
        if crash:
            self.services.gate.close(0)
            if leases := [run.lease for run in self.runs]:
                release = partial(self.services.storage.release, leases)
                self._loop.call_later(3, lambda: release(now=self._loop.now()))
        self._park_all()

    def _park_all(self) -> None:
        self.services.held_slots.park_all()
        if self.runs:
            self._loop.call_later(0.05, self._park_all)

    def _claim(self) -> None:
        while self.is_up:
            self._producer.run_once()

    def _wake(self) -> None:
        if self.is_up:
            self._waker.run()
            self._loop.call_later(self._waker.get_delay_s() + LATENCY_S, self._wake)

    def _write(self, ack: Ack) -> None:
        if not self.has_crashed:
            self.services.storage.ack(ack, now=self._loop.now())

    def _finish(self, run: Run) -> None:
        self.runs.remove(run)
        self.on_finished(run)
        self.slots.release(run.job.queue)

    def _fail(self, run: Run, error: BaseException) -> list[Ack]:
        self._loop.errors.append(error)
        return []

    def _execute(self, run: Run) -> None:
        self._runner.execute_all(run)
        self._finish(run)

    # The executor's interface.

    def add(self, run: Run) -> None:
        self.runs.append(run)
        self.on_started(run)
        if isinstance(run, AsyncRun):
            self._async._tasks[run] = task = asyncio.Task(
                self._async._run(run), loop=self._loop, context=Context()
            )
            run.attach(task)
        else:
            self._loop.spawn(partial(self._execute, run))

    def start_queued(self) -> None:
        pass

    def wait_for_starts(self, timeout_s: float) -> None:
        pass

    def is_saturated(self) -> bool:
        return False

    def active(self) -> list[Run]:
        return self.runs
