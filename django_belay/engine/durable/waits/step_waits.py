"""Wait in place before an attempt of a step. To the rest of the job, the step only seems to take longer."""

import asyncio
import time
from collections.abc import Iterator
from concurrent import futures
from dataclasses import dataclass
from datetime import datetime

from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.waiting.held_slots import Hold

#: How often a wait checks whether the job has been cancelled, the worker is stopping or its connection is needed.
CHECK_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True)
class StepWait:
    """A backoff, or a wait for a rate limit. ``drain()`` skips it, unless it ``is_for_calls`` that are running."""

    job_run: DurableRun
    until: datetime
    hold: Hold
    is_for_calls: bool = False

    @classmethod
    def for_backoff(cls, job_run: DurableRun, until: datetime) -> StepWait:
        return cls(job_run, until, Hold(can_park=True, served=0, since=job_run.services.clock.now()))

    def run(self) -> bool:
        """Block until the wait has ended. Return false if the job must be suspended instead."""
        with self.job_run.services.held_slots.hold(self.job_run.run, self.hold) as park_request:
            for delay_s in self._split():
                if self._must_stop():
                    return False
                with self.job_run.run.timeout_paused(), self.job_run.run.engine():
                    futures.wait([park_request], delay_s)
                if park_request.done():
                    return False
        return True

    async def run_async(self) -> bool:
        with self.job_run.services.held_slots.hold(self.job_run.run, self.hold) as park_request:
            awaitable = asyncio.wrap_future(park_request)
            for delay_s in self._split():
                if await self.job_run.coordinator.call(self._must_stop):
                    return False
                with self.job_run.run.timeout_paused():
                    await asyncio.wait([awaitable], timeout=delay_s)
                if park_request.done():
                    return False
        return True

    def _split(self) -> Iterator[float]:
        services = self.job_run.services
        if services.skips_backoffs and not self.is_for_calls:
            return
        left_s = (self.until - services.clock.now()).total_seconds()
        deadline = time.monotonic() + left_s
        while left_s > 0:
            yield min(left_s, CHECK_INTERVAL_S)
            left_s = deadline - time.monotonic()

    def _must_stop(self) -> bool:
        """Return whether the run or the worker is stopping. As before a step, this can raise an ``Interrupt``.

        If another job needs a connection, also ask one waiting run to park, which may be this one.
        """
        job_run = self.job_run
        with job_run.run.engine():
            job_run.steps.check_status()
            if job_run.run.holds_scarce_resource():
                job_run.services.held_slots.free_scarce_resource()
        waits = job_run.services.in_place_waits
        is_shutting_down = waits is not None and waits.is_closed
        return is_shutting_down or job_run.steps.is_cancel_requested or job_run.calls.stop is not None
