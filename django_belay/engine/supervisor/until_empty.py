"""Decide when a worker with ``--until-empty`` has no work left."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import Unavailable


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


def check_empty(services: Services, duties: Sequence[Callable[[], object]]) -> Leftovers | None:
    """Return the leftovers if there is no work before or after the ``duties`` that make jobs runnable.

    The result only holds if no job was claimed meanwhile, because its outcome may need those duties again.

    Raises:
        Unavailable: Storage is unavailable. Other errors of a duty are logged, so that the worker still exits.
    """
    if _read_leftovers(services) is None:
        return None
    for duty in duties:
        try:
            duty()
        except Unavailable:
            raise
        except BaseException:  # User code, such as a schedule's callable, may raise SystemExit.
            worker_log.exception("Unexpected error while looking for remaining work.")
    return _read_leftovers(services)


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
    if scheduled and storage.has_retry_ahead(scheduled, now=now):
        return None
    # A retry that was claimed between those two reads appears in neither.
    latest = storage.queue_stats(now=now) if scheduled else []
    if any(stats.running for stats in latest if stats.queue in scheduled):
        return None
    return Leftovers(paused=[stats.queue for stats in served if stats.ready], scheduled=scheduled)
