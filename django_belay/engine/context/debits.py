"""Replace the rate limit usage that was estimated at claim time with a job's actual usage (§6)."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from functools import partial

from django_belay.contract.admission import MAX_COUNT, Rate
from django_belay.contract.names import resource_bucket
from django_belay.engine.context.outage import retry_during_outage
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import Unavailable


class Debits:
    """The rate limit debits of one run.

    The first debit against the queue's own rate limit refunds the estimate to the time window of the claim.
    During an outage, a debit may count twice and a refund may be lost, so usage is never undercounted.
    """

    def __init__(self, run: Run, services: Services, *, jobs: int = 1) -> None:
        self._run = run
        self._services = services
        self._jobs = jobs
        self._is_refunded = False

    def debit(self, amount: int, *, resource: str | None) -> bool:
        """Debit ``amount`` and return whether a matching rate limit exists."""
        _check(amount, resource)
        limit = self._find(resource)
        if limit is None:
            self._warn(resource)
            return False
        bucket, rate = limit
        with self._run.engine():
            if not self._is_refunded and bucket == self._claimed_bucket():
                self._is_refunded = True
                self._replace_estimate(bucket, rate, amount)
            else:
                self._add(bucket, rate, amount)
        return True

    def _find(self, resource: str | None) -> tuple[str, Rate] | None:
        """Return the bucket and rate limit of ``resource``, or of the job's queue if it is ``None``."""
        queue = self._run.job.queue
        for name, rate in self._services.queues.rates(queue):
            if name == queue if resource is None else rate.resource == resource:
                return rate.bucket(name), rate
        return None

    def _claimed_bucket(self) -> str | None:
        limit = self._find(None)
        return None if limit is None else limit[0]

    def _replace_estimate(self, bucket: str, rate: Rate, amount: int) -> None:
        claimed_at, now = self._run.claimed_at, self._services.clock.now()
        estimate = rate.estimate * self._jobs
        if claimed_at.timestamp() // rate.period_s == now.timestamp() // rate.period_s:
            self._add(bucket, rate, amount - estimate)
            return
        self._add(bucket, rate, -estimate, at=claimed_at)
        self._add(bucket, rate, amount)

    def _add(self, bucket: str, rate: Rate, amount: int, *, at: datetime | None = None) -> None:
        services = self._services
        now = at or services.clock.now()
        debit = partial(services.storage.debit_rate, bucket, amount=amount, period_s=rate.period_s, now=now)
        if amount > 0:
            retry_during_outage(self._run, debit, timeout_s=services.options.ack_retry_s)
        elif amount < 0:
            with suppress(Unavailable):  # The refund may have been applied, so it must not be repeated.
                debit()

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
        raise ValueError(f"amount must be an integer from 0 to {MAX_COUNT:,}, got {amount!r:.60}.")
    if resource is not None and not (isinstance(resource, str) and resource):
        raise ValueError(f"resource must be a non-empty string, got {resource!r:.60}.")
