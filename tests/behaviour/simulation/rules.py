"""The five rules. Each yields a sentence for each way in which a finished simulation broke it."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from unittest import mock

from django_belay import client, conf
from django_belay.contract.admission import Rate
from django_belay.contrib import prometheus
from django_belay.problems import rules
from django_belay.problems.backlog import find_backlog
from django_belay.problems.metrics import Metrics, QueueMetrics
from django_belay.queues import QueueInfo
from django_belay.records.quotas import Quota
from django_belay.testing import override_belay
from tests.behaviour.simulation.site import Caller, Site

MIN_SHARE = 0.85
#: In a crowded mix, woken jobs have to share the slots that they could keep busy.
MIN_CROWDED_SHARE = 0.75
#: A share of fewer periods would be dominated by the first and the last.
MIN_PERIODS = 9


def check_limits_hold(site: Site) -> Iterator[str]:
    """No limit is exceeded, and only a crash spends a unit on work that didn't start."""
    for key, times in site.calls.items():
        if _exceeds(times, site.mix.rate):
            yield f"Key {key} exceeded the limit."
    for queue in site.mix.queues:
        if queue.rate and _exceeds(site.starts[queue.name], queue.rate):
            yield f"Queue {queue.name} exceeded its rate."
    lost = site.units - sum(map(len, site.calls.values()))
    if not 0 <= lost <= site.interrupted:
        yield f"{lost} units were spent on calls that didn't start."


def _exceeds(times: Sequence[float], rate: Rate | Quota) -> bool:
    return any(
        late - early < rate.period_s for early, late in zip(times, times[rate.allowed :], strict=False)
    )


def check_allowance_is_used(site: Site) -> Iterator[str]:
    """While a waiter could get a slot, at least 85% of the allowance is used, whatever else is queued."""
    mix, period = site.mix, site.mix.rate.period_s
    min_share = MIN_CROWDED_SHARE if mix.is_crowded else MIN_SHARE
    for key, samples in site.demand.items():
        times, since, shares = site.calls[key], math.inf, []
        for at, is_wanted in samples:
            since = min(since, at) if is_wanted else math.inf
            if at - since >= period:
                shares.append((bisect_right(times, at) - bisect_right(times, at - period)) / mix.rate.allowed)
        periods = len(shares) * (samples[1][0] - samples[0][0]) / period
        if periods >= MIN_PERIODS and (share := sum(shares) / len(shares)) < min_share:
            yield f"Key {key} used {share:.0%} of its allowance."


def check_newcomers_are_served(site: Site) -> Iterator[str]:
    """An urgent job or a new tenant is served within the bounds that the manual gives."""
    mix, queue = site.mix, site.mix.queues[0]
    if site.unparked:
        yield f"{site.unparked} jobs were asked to park, but kept running."
    if queue.outage:
        return
    period = mix.rate.period_s * 1.06
    # A slot is free once the job that has it has finished its current steps.
    slot_s = 1 + max(mix.other_s * queue.slots, mix.gathered_step_s if queue.shape == "gather" else 0)
    urgent_s = slot_s + (1 + len(mix.queues)) * period
    yield from _check_wait(site, "The urgent job", site.urgent, urgent_s)
    calls = max(caller.left for caller in site.callers) + max(map(len, site.calls.values()))
    turn = 1 if queue.shape == "single" else math.isqrt(4 * calls)
    turns_s = (queue.tenants * turn / mix.rate.allowed + 1) * len(mix.queues) * period
    yield from _check_wait(site, "The new tenant", site.newcomer, urgent_s + queue.tenants * slot_s + turns_s)


def _check_wait(site: Site, name: str, caller: Caller | None, bound_s: float) -> Iterator[str]:
    if caller is not None:
        served_at = min(caller.served_at or math.inf, site.mix.duration_s)
        if site.mix.retry_after_at and served_at > site.mix.retry_after_at:
            bound_s += site.pause_ends_at - site.mix.retry_after_at
        if (waited_s := served_at - caller.added_at) > bound_s:
            yield f"{name} waited {waited_s:.1f} s instead of at most {bound_s:.1f} s."


def check_other_jobs_start(site: Site) -> Iterator[str]:
    """A job that doesn't call the limit waits for the work before it, but not for the limit's pace."""
    mix, queue = site.mix, site.mix.queues[0]
    if queue.outage or queue.usable_slots == 1:  # A waiting job may keep an only slot.
        return
    slot_s = 2 + max(mix.other_s * queue.slots, mix.gathered_step_s if queue.shape == "gather" else 0)
    slot_s *= queue.tenants if queue.is_fair else 1
    if not queue.standing:
        for job in site.bystanders:
            waited_s = min(job.started_at, mix.duration_s) - job.added_at
            if waited_s > (bound_s := slot_s + job.work_s / queue.usable_slots):
                yield f"An unrelated job waited {waited_s:.1f} s instead of at most {bound_s:.1f} s."
    elif queue.priority == 0:
        starts = [*(at for at in site.first_starts[queue.name] if at < mix.duration_s), mix.duration_s]
        if (gap_s := max(late - early for early, late in pairwise(starts))) > slot_s:
            yield f"No new job started for {gap_s:.1f} s instead of at most {slot_s:.1f} s."


def check_waiting_work_is_due(site: Site) -> Iterator[str]:
    """Work that could run counts as due in statistics, metrics and health, though no worker is running."""
    now, rate = site.loop.now(), site.mix.rate
    setting = {"allowed": rate.allowed, "period": rate.period_s, "per_key": rate.per_key}
    with (
        override_belay(RATES={"api": setting}),
        mock.patch.object(conf, "clock", return_value=site.loop),
        mock.patch.object(client, "storage_for_client", return_value=mock.Mock(storage=site.storage)),
    ):
        stats = client.stats()
    queues = []
    for one in stats:
        info = QueueInfo(name=one.queue)
        backlog = find_backlog(one, info, now=now)
        queues.append(QueueMetrics(name=one.queue, stats=one, info=info, backlog=backlog))
    metrics = Metrics(
        now=now,
        queues=queues,
        workers=[],
        schedules=[],
        missed_runs={},
        failing=[],
        oldest_expired_lease=None,
        storage=site.storage.stats(),
    )
    with mock.patch.object(rules, "read_metrics", return_value=metrics):
        problems = {problem.key for problem in rules.find_problems()}
    *_, oldest = prometheus._queue_metrics(stats, None, now)
    ages = {sample.labels["queue"]: sample.value for sample in oldest.samples}
    for name in sorted({caller.queue.name for caller in site.callers if caller.left > 0}):
        is_counted = any(one.queue == name and one.ready for one in stats)
        if not (is_counted and ages[name] > 0 and "no-workers" in problems):
            yield f"No job of queue {name} counts as due."


RULES = (
    check_limits_hold,
    check_allowance_is_used,
    check_newcomers_are_served,
    check_other_jobs_start,
    check_waiting_work_is_due,
)
