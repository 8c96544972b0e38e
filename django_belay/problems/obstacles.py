"""Say what holds a queue's due jobs back, and whether another worker would help.

The problems, the overview, ``belay_stats`` and the pages of queues and jobs all use these sentences.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay import conf
from django_belay._api.formatting import format_duration, format_number
from django_belay._api.privacy import has_sensitive_argument
from django_belay.contract.envelope import decode_or_opaque
from django_belay.db import storage_for_client
from django_belay.failures import stored_jobs
from django_belay.models import Step
from django_belay.problems.base import format_name
from django_belay.problems.metrics import QueueMetrics
from django_belay.problems.step_rates import RateUsage, describe_quota
from django_belay.queries.keys import format_key, mask_key
from django_belay.records.quotas import Quota
from django_belay.records.reserved import CLEANUP, THROTTLED
from django_belay.records.slices import from_ms
from django_belay.records.step_limits import StepLimit
from django_belay.storage.base.backlog import Held

#: A due job that has waited this long is a problem. So is a pause of a step's rate limit with this long to go.
LONG_WAIT: Final = timedelta(minutes=5)


def describe_obstacles(
    queue: QueueMetrics, now: datetime, *, rates: Sequence[RateUsage] = (), with_keys: bool = False
) -> str:
    """Return the sentences about a queue's due jobs, or an empty string if nothing holds them back.

    Args:
        rates: The limits of steps whose parked jobs to describe too.
        with_keys: Whether to name a key, which is part of the jobs' payloads.
    """
    due, parked = list(_list_sentences(queue, now, with_keys)) if queue.stats.ready else [], []
    for usage in rates:
        if keys := usage.list_parked(queue.name):
            count = sum(one.jobs for one in keys)
            text = ngettext(
                "%(count)s job waits for rate limit %(name)s.",
                "%(count)s jobs wait for rate limit %(name)s.",
                count,
            )
            if cause := describe_step_limit(keys[0].first_id, now, keys=len(keys), with_keys=with_keys):
                parked += [text % {"count": format_number(count), "name": format_name(usage.name)}, cause]
    return " ".join(parked + due if due or not parked else [*parked, _("Another worker would not help.")])


def describe_step_limit(job_id: int, now: datetime, *, keys: int = 1, with_keys: bool) -> str:
    """Return the pause or quota that a parked job's call would find now, or an empty string if it has room.

    Args:
        keys: The number of keys that wait for the limit, including that of the job.
    """
    records = Step.objects.using(stored_jobs().db).filter(job_id=job_id, name__startswith=THROTTLED)
    value, kind = records.order_by("-seq").values_list("value", "job__kind").first() or (None, "")
    wait, rates = decode_or_opaque(value), conf.get().rates
    if not isinstance(wait, dict) or wait.get("rate") not in rates or "booking" not in wait:
        return ""
    name, key_hash = wait["rate"], wait["booking"].rpartition(":")[2]
    limit = StepLimit.from_rates(name, rates[name], key_hash)
    state = storage_for_client().storage.read_step_limit(limit, now=now)
    # The estimate is not recorded, but the quota that had no room for it is.
    refused = (one for one in limit.windows if one.signature == wait.get("quota") and state.get_used(one))
    quota = state.find_blocking(limit) or next((one for one in refused if one.unit == "tokens"), None)
    values = {"keys": ""}
    if limit.is_per_key:
        is_secret = has_sensitive_argument(kind.removeprefix(CLEANUP))
        key = format_key(wait["key"], is_secret) if with_keys and "key" in wait else None
        values["keys"] = " " + _("for %(keys)s") % {"keys": describe_keys(keys, key)}
    if state.paused_until:
        text = _("RetryAfter has paused it%(keys)s for another %(duration)s.")
        return text % {**values, "duration": format_duration(from_ms(state.paused_until) - now)}
    if quota is None:
        return ""
    if state.is_spent(quota):
        return describe_spent_cap(quota.for_key(state.own_cap), now, **values)
    text = _("The quota of %(quota)s is in use%(keys)s.")
    return text % {**values, "quota": describe_quota(quota.for_key(state.own_cap))}


def describe_spent_cap(cap: Quota, now: datetime, keys: str = "") -> str:
    text = _("The cap of %(quota)s is spent%(keys)s, until %(at)s UTC unless it is raised.")
    at = f"{cap.get_period_end(now).astimezone(UTC):%Y-%m-%d %H:%M}"
    return text % {"quota": describe_quota(cap), "keys": keys, "at": at}


def _list_sentences(queue: QueueMetrics, now: datetime, with_keys: bool) -> Iterator[str]:
    backlog = queue.backlog
    if queue.info.is_paused:
        yield _("The queue is paused, so no jobs will start.")
        yield _("Another worker would not help.")
        return
    if queue.paused_on:
        text = _("The queue is paused on every node that serves it: %(nodes)s.")
        yield text % {"nodes": format_name(", ".join(queue.paused_on))}
    yield from (_describe_limit(queue, held, with_keys) for held in backlog.held)
    if backlog.count and queue.paused_on:
        yield _("Resume it there, or start a worker on another node.")
    elif backlog.count and queue.slots is None:
        yield _("No worker serves the queue. Starting one would help.")
    elif backlog.count and queue.stats.running >= (queue.slots or 0):
        yield (
            _(
                "All worker slots are busy, because the workers have reached CONCURRENCY. Add a worker or raise it."
            )
            if queue.shares_slots
            else _("All worker slots are busy. Add a worker or increase the queue's concurrency.")
        )
    elif now - (backlog.since or now) >= LONG_WAIT and not any(held.has_room for held in backlog.held):
        yield _("Jobs could start, and workers have free slots. Check the worker logs.")
    elif backlog.held:
        yield _("Another worker would not help.")


def _describe_limit(queue: QueueMetrics, held: Held, with_keys: bool) -> str:
    limits = queue.info.effective.limits
    values: dict[str, object] = {}
    if held.is_rate and (rate := limits.rate):
        values = {"allowed": format_number(rate.allowed), "period": format_number(rate.period_s)}
        if held.key is not None:
            text = _("The rate limit of %(allowed)s per %(period)s s for each %(name)s holds back %(keys)s.")
        elif rate.resource is not None:
            text = _(
                "The rate limit of %(allowed)s per %(period)s s for resource %(resource)s holds jobs back."
            )
            values["resource"] = format_name(rate.resource)
        else:
            text = _("The rate limit of %(allowed)s per %(period)s s holds jobs back.")
    elif held.key is not None:
        text = _("The concurrency limit of %(max)s for each %(name)s holds back %(keys)s.")
        values["max"] = format_number(limits.get_key_limit(queue.local_limit))
    else:
        text = _("The global concurrency limit of %(max)s holds jobs back.")
        if limits.partition is not None:
            text = _("The total limit of %(max)s holds jobs back.")
        values["max"] = format_number(limits.queue_limit or 0)
    if held.key is not None and limits.partition is not None:
        key = mask_key(stored_jobs(), queue.name, limits.partition, held.key) if with_keys else None
        values |= {"name": format_name(limits.partition.key), "keys": describe_keys(held.keys, key)}
    return text % values


def describe_keys(count: int, first: str | None) -> str:
    """Return a phrase for a number of keys, which names the first if that is given."""
    if first is None:
        return ngettext("%(count)s key", "%(count)s keys", count) % {"count": format_number(count)}
    name = f"“{format_name(first)}”" if first else _("(no key)")
    return (
        name
        if count == 1
        else _("%(key)s and %(count)s more") % {"key": name, "count": format_number(count - 1)}
    )
