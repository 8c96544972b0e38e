"""Decide when a worker with ``--until-empty`` has no work left."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from django_belay.engine.services import Services
from django_belay.engine.supervisor.waker import has_waiters
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import Unavailable
from django_belay.records.reserved import BOOKING_SCOPE, RETRYING_SCOPE
from django_belay.records.slices import to_ms
from django_belay.storage.base import JobFilter


@dataclass(slots=True, kw_only=True, frozen=True)
class Leftovers:
    """The served queues whose jobs do not keep the worker running."""

    paused: Sequence[str]
    scheduled: Sequence[str]

    def log(self) -> None:
        if self.paused:
            worker_log.warning("Exiting with ready jobs left in paused queues: %s", ", ".join(self.paused))
        if self.scheduled:
            worker_log.info(
                "Exiting with jobs that are scheduled, sleeping or waiting to retry a step in queues: %s",
                ", ".join(self.scheduled),
            )


class EmptyCheck:
    """Finds out whether any work is left, while worker processes may still claim jobs.

    A check may take long, so ``run()`` has a thread of its own. The supervisor's main thread calls the rest. A
    result holds only if no job was claimed since its check began, because that job's outcome may create work.

    Args:
        duties: The supervisor's tasks that make jobs runnable, such as sweeping.
    """

    def __init__(self, services: Services, duties: Sequence[Callable[[], object]]) -> None:
        self._services = services
        self._duties = duties
        #: The number of jobs that the worker processes have reported as claimed.
        self.claimed = 0
        self._results: list[tuple[int, Leftovers]] = []

    def run(self, claimed_before: int) -> bool:
        """Return whether there is no work before or after the duties, and keep that result for ``confirm()``.

        ``claimed_before`` is the value of ``claimed`` from before the processes were seen to be idle.

        Raises:
            Unavailable: Storage is unavailable. Other errors of a duty are logged, so that the worker still exits.
        """
        if _read_leftovers(self._services) is None:
            return False
        for duty in self._duties:
            try:
                duty()
            except Unavailable:
                raise
            except BaseException:  # User code, such as a schedule's callable, may raise SystemExit.
                worker_log.exception("Unexpected error while looking for remaining work.")
        leftovers = _read_leftovers(self._services)
        if leftovers is None:
            return False
        self._results.append((claimed_before, leftovers))
        return True

    def confirm(self, read_messages: Callable[[], object]) -> Leftovers | None:
        """Return the leftovers if a check found no work, and no job has been claimed since it began."""
        if not self._results:
            return None
        claimed_before, leftovers = self._results.pop()
        read_messages()  # A process reports a claim before it runs the job, so this brings the count up to date.
        return leftovers if self.claimed == claimed_before else None


def _has_parked_work(services: Services, queues: Sequence[str]) -> bool:
    """Return whether a job is parked for a short backoff, a free ``RetryAfter`` or a step's rate limit."""
    storage, now_ms = services.storage, to_ms(services.clock.now())
    ids = [int(one.name) for one in storage.list_signals(RETRYING_SCOPE) if one.payload.get("keeps_worker")]
    ids += [
        one.payload["job"] for one in storage.list_signals(BOOKING_SCOPE) if one.payload["until"] > now_ms
    ]
    filters = (JobFilter(ids=ids, states=["ready"], queue=queue) for queue in queues)
    is_parked = bool(ids) and any(storage.list_jobs(one, limit=1) for one in filters)
    return is_parked or has_waiters(services, queues)


def _read_leftovers(services: Services) -> Leftovers | None:
    """Return ``None`` if the served queues have jobs that are due, running or waiting for a retry.

    In paused queues, only running jobs count.
    """
    storage, now, queues = services.storage, services.clock.now(), services.queues.state
    served = [stats for stats in storage.queue_stats(now=now) if stats.queue in queues.served]
    unpaused = [stats for stats in served if stats.queue not in queues.paused]
    if any(stats.running for stats in served) or any(stats.ready for stats in unpaused):
        return None
    scheduled = [stats.queue for stats in unpaused if stats.scheduled]
    if scheduled and (storage.has_retry_ahead(scheduled, now=now) or _has_parked_work(services, scheduled)):
        return None
    # A job that was woken or claimed between those two reads appears in neither.
    latest = storage.queue_stats(now=now) if scheduled else []
    if any(stats.running or stats.ready for stats in latest if stats.queue in scheduled):
        return None
    return Leftovers(paused=[stats.queue for stats in served if stats.ready], scheduled=scheduled)
