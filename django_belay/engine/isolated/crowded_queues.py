"""Lower the concurrency of a queue whose isolated jobs find no room in the connection budget.

Such a job is released, so that another worker can run it. For a while, this process then claims only as many of the
queue's jobs as it has room for. The limit must end, because a claim cannot select kinds: jobs that run in threads
need no room, but are reached only by claiming the isolated jobs before them.
"""

import time
from collections.abc import Mapping
from functools import cached_property

from django_belay.engine.run import Run
from django_belay.engine.services import Services

#: How long the limit lasts.
LIMIT_S = 30.0
#: The same, for a queue that is also declared by a kind that runs in threads.
MIXED_LIMIT_S = 0.5


class CrowdedQueues:
    """The queues that have recently released a job for lack of room. Any thread may use it."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._released: dict[str, tuple[Run, float]] = {}  # Each queue's last run, and the end of its limit.

    def add(self, run: Run) -> None:
        """Limit the queue of a run that is about to be released."""
        limit_s = MIXED_LIMIT_S if run.job.queue in self._thread_queues else LIMIT_S
        self._released[run.job.queue] = (run, time.monotonic() + limit_s)

    def reduce(self, concurrency: Mapping[str, int]) -> Mapping[str, int]:
        """Return each queue's concurrency, reduced to the jobs that have room if the queue is limited."""
        for queue, (run, until) in self._released.copy().items():
            if queue in concurrency and time.monotonic() < until:
                limit = min(concurrency[queue], self._services.hooks.get_process_limit(run))
                concurrency = {**concurrency, queue: int(limit)}
        return concurrency

    @cached_property
    def _thread_queues(self) -> set[str]:
        """The queues of the kinds that run in threads, except the helpers of an extension that isolates tasks."""
        definitions = list(self._services.registry)
        isolating = {one.extension for one in definitions if one.extension and one.options.is_isolated}
        return {
            one.options.queue
            for one in definitions
            if not one.options.is_isolated and one.extension not in isolating
        }
