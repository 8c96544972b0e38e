"""Correct the time and amount of the rate limit usage that was counted when a job was claimed (§6)."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

from django_belay.contract.admission import MAX_COUNT, Limits, Rate
from django_belay.contract.job import Job
from django_belay.contract.names import resource_bucket
from django_belay.contract.refusals import recurring
from django_belay.engine.limits.recount import Recount, is_late_start
from django_belay.engine.outage import retry_during_outage
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import Snooze, StorageError, Unavailable
from django_belay.records.slices import Slices


def is_late(run: Run, services: Services) -> bool:
    """Return whether a run that starts now would outlast the margin of its queue's strict rate limit."""
    rate = services.queues.get_limits(run.job.queue).rate
    return rate is not None and rate.strict and is_late_start(run.charged_at, [rate], services.clock.now())


def confirm_start(runs: Sequence[Run], services: Services) -> Iterator[Callable[[], None]]:
    """Yield blocking writes that move the estimates of one queue's late runs to the present, until none is late.

    Raises:
        Snooze: The runs cannot be counted, so they keep their place in the queue. If their estimates have
            stopped counting, other jobs may have used the units since.
    """
    snooze = Snooze(min(run.job.ready_at or run.claimed_at for run in runs))

    def write(recount: Recount) -> None:
        try:
            now = services.clock.now()
            debits = recount.list_debits()
            if debits and now < recount.expires_at:
                services.storage.debit_counters(debits, now=now)
        except StorageError as error:
            raise snooze from error
        if services.clock.now() >= recount.expires_at:
            raise snooze

    recount = None
    while True:
        late = [run for run in runs if is_late(run, services)]
        if not late:
            return
        queue = late[0].job.queue
        limits = services.queues.get_limits(queue)
        rate = limits.rate
        if rate is None:  # The limit has just been removed.
            return
        recount, changes = Recount([rate], services.clock.now(), recount), _Changes(queue, limits, rate)
        for run in late:
            recount.move(rate.estimate, run.charged_at, partial(changes.list_counters, run.job))
            run.charged_at = recount.counted_at
        yield partial(write, recount)


def charge_retry(run: Run, services: Services) -> bool:
    """Take a unit of the queue's rate for a step's retry in the current run. Return false if the job must park."""
    limits = services.queues.get_limits(run.job.queue)
    if limits.rate is None:
        return True
    rate = replace(limits.rate, estimate=min(limits.rate.estimate, 1))
    with suppress(StorageError):
        for _ in range(2):  # A unit that arrives late would stop counting too early, so try once more.
            now = services.clock.now()
            if not services.storage.take_queue_units(
                run.job.queue, rate, limits.get_rate_key(run.job), now=now
            ):
                break
            if not rate.strict or not is_late_start(now, [rate], services.clock.now()):
                return True
    return False


def refund_unstarted(jobs: Sequence[Job], services: Services, *, charged_at: datetime) -> None:
    """Return the estimates of claimed jobs whose code will not run. This blocks only if a queue has a rate limit."""
    by_queue: dict[str, _Changes] = {}
    for job in jobs:
        limits = services.queues.get_limits(job.queue)
        if limits.rate:
            changes = by_queue.setdefault(job.queue, _Changes(job.queue, limits, limits.rate))
            changes.add(job, -limits.rate.estimate, at=charged_at)
    for changes in by_queue.values():
        if debits := changes.to_list():
            with suppress(StorageError):
                services.storage.debit_counters(debits, now=services.clock.now())


class _Changes:
    """The net changes to the counters of one queue's rate limit."""

    def __init__(self, queue: str, limits: Limits, rate: Rate) -> None:
        self.queue, self.rate, self._limits = queue, rate, limits
        self._amounts: Counter[tuple[str, int]] = Counter()

    def list_counters(self, job: Job, at: datetime) -> list[tuple[str, int]]:
        return Slices(self.rate, self.queue, at).list_counters(self._limits.get_rate_key(job))

    def add(self, job: Job, amount: int, *, at: datetime) -> None:
        for counter in self.list_counters(job, at):
            self._amounts[counter] += amount

    def to_list(self) -> list[tuple[str, int, int]]:
        return [(bucket, window, amount) for (bucket, window), amount in self._amounts.items() if amount]


class Debits:
    """The rate limit debits of one run. The ``members`` of a chunk share each debit equally.

    The first debit against the queue's own rate limit refunds the estimate to the time at which it was counted.
    Under a strict limit, debits use up the estimate instead, and ``refund()`` returns the rest when the run ends.
    During an outage, a debit may count twice and a refund may be lost, so usage is never undercounted.
    """

    def __init__(self, run: Run, services: Services, *, members: Sequence[Run] = ()) -> None:
        self._run = run
        self._services = services
        self._members = members or (run,)
        # The part of each member's estimate that is neither used nor refunded, from the first debit on.
        self._unused: dict[Run, int] = {}

    def debit(self, amount: int, *, resource: str | None) -> bool:
        """Debit ``amount`` and return whether a matching rate limit exists."""
        _check(amount, resource)
        changes = self._find(resource)
        if changes is None:
            self._warn(resource)
            return False
        rate = changes.rate
        now = self._services.clock.now()
        is_own = changes.queue == self._run.job.queue
        with self._run.engine():
            for index, member in enumerate(self._members):
                units = (amount + index) // len(self._members)  # The shares add up to the amount.
                if is_own:
                    unused = self._unused.get(member, rate.estimate)
                    covered = min(units, unused) if rate.strict else 0
                    self._unused[member] = unused - covered
                    units -= covered
                changes.add(member.job, units, at=now)
            if is_own and not rate.strict:
                self._add_refunds(changes)
            self._apply(changes, now)
        return True

    @property
    def has_refund(self) -> bool:
        """Whether to call ``refund()``. An interrupted run may have used units that it has not reported."""
        return any(self._unused.values()) and not self._run.is_interrupted

    def refund(self) -> None:
        """Return the part of the estimate that the run's debits did not use."""
        changes = self._find(None) if self.has_refund else None
        if changes:
            # The job has done its work, so a lost refund must not fail it.
            with suppress(StorageError):
                self._add_refunds(changes)
                self._apply(changes, self._services.clock.now())

    def _add_refunds(self, changes: _Changes) -> None:
        for member, unused in self._unused.items():
            changes.add(member.job, -unused, at=member.charged_at)
            self._unused[member] = 0

    def _apply(self, changes: _Changes, now: datetime) -> None:
        debits = changes.to_list()
        refunded = [(bucket, window, amount) for bucket, window, amount in debits if amount < 0]
        used = [(bucket, window, amount) for bucket, window, amount in debits if amount > 0]
        if refunded:
            with suppress(Unavailable):  # The refund may have been applied, so it must not be repeated.
                self._services.storage.debit_counters(refunded, now=now)
        if used:
            write = partial(self._services.storage.debit_counters, used, now=now)
            retry_during_outage(self._run, write, timeout_s=self._services.options.ack_retry_s)

    def _find(self, resource: str | None) -> _Changes | None:
        """Find the rate limit of ``resource``, or of the job's queue if it is ``None``."""
        queue, queues = self._run.job.queue, self._services.queues
        for name, rate in queues.rates(queue):
            is_match = (name == queue) if resource is None else (rate.resource == resource)
            if is_match:
                return _Changes(name, queues.get_limits(name), rate)
        return None

    def _warn(self, resource: str | None) -> None:
        # Rate limits can be removed at run time, which must not fail a job that has done its work.
        if resource is not None:
            worker_log.warning(
                "Ignoring a debit by job %s: none of this worker's queues has a rate limit for %r.",
                self._run.job.id,
                resource_bucket(resource),
                extra=job_log_fields(self._run.job),
            )


def _check(amount: object, resource: object) -> None:
    if type(amount) is not int or not 0 <= amount <= MAX_COUNT:
        raise recurring(ValueError(f"amount must be an integer from 0 to {MAX_COUNT:,}, got {amount!r:.60}."))
    if resource is not None and not (isinstance(resource, str) and resource):
        raise recurring(ValueError(f"resource must be a non-empty string, got {resource!r:.60}."))
