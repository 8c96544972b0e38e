"""Say what holds a queue's due jobs back, and whether another worker would help.

The problems, the overview, ``belay_stats`` and the pages of queues and jobs all use these sentences.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.formatting import format_number
from django_belay.failures import stored_jobs
from django_belay.problems.base import format_name
from django_belay.problems.metrics import QueueMetrics
from django_belay.queries.keys import mask_key
from django_belay.storage.base.backlog import Held

#: A due job that has waited this long is a problem. So is a pause of a step's rate limit with this long to go.
LONG_WAIT: Final = timedelta(minutes=5)


def describe_obstacles(queue: QueueMetrics, now: datetime, *, with_keys: bool = False) -> str:
    """Return the sentences about a queue's due jobs, or an empty string if nothing holds them back.

    Args:
        with_keys: Whether to name a partition key, which is part of the jobs' payloads.
    """
    return " ".join(_list_sentences(queue, now, with_keys)) if queue.stats.ready else ""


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
