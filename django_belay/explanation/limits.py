"""Why a queue or its workers do not let a job start."""

from __future__ import annotations

from datetime import datetime

from django.utils.translation import gettext as _

from django_belay import conf, queues
from django_belay._api.timezones import to_utc
from django_belay.contract.admission import Room
from django_belay.contract.queue_opts import MAX_LIMIT, QueueOpts
from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError
from django_belay.models import Job
from django_belay.problems.rates import read_units_spent
from django_belay.registry import registry

from .facts import JobFacts
from .style import Style


def describe_obstacle(facts: JobFacts, style: Style) -> str:
    """Return a sentence about the pause or limit that holds a job back, or an empty string."""
    job, now = facts.job, facts.now
    is_due = job.state == "ready" if job.ready_at is None else to_utc(job.ready_at) <= now
    if not (job.state == "ready" or (job.state == "awaiting" and is_due)):
        return ""
    try:
        info, name = queues.get(job.queue), style.name(job.queue)
        if info.is_paused:
            return _("The queue is paused, so no jobs will start.")
        if facts.is_unknown_kind:
            return style.format(_("No running worker of queue {queue} knows this kind of job."), queue=name)
        if not is_due:
            return ""
        room = _find_room(job, info.effective, now)
        if not room.concurrency:
            return style.format(_("Queue {queue} has reached its concurrency limit."), queue=name)
        if not room.rate:
            return style.format(_("Queue {queue} has reached its rate limit."), queue=name)
        if info.effective.limits.fair:
            return style.format(
                _(
                    "Waiting for a worker on queue {queue}. Its keys take turns, so newer jobs may start first."
                ),
                queue=name,
            )
    except BelayError:  # The queue name is invalid or the storage backend is unavailable.
        pass
    return ""


def _find_room(job: Job, options: QueueOpts, now: datetime) -> Room:
    """Return the room for a job under the limits of its queue and of its partition key."""
    limits, partition = options.limits, options.limits.partition
    running = (
        Job.objects.using(job._state.db).running().filter(queue=job.queue, lease_until__gt=now).order_by()
    )
    key = ""
    if partition:
        key = partition.get_key(getattr(storage_for_client().storage.get_job(job.pk), partition.column))
    spent = 0
    if limits.rate:
        spent = read_units_spent({job.queue: limits.rate}, conf.clock().now(), key=key)[job.queue]
    room = limits.get_queue_room(running=0 if limits.queue_limit is None else running.count(), spent=spent)
    if partition is None:
        return room
    keys = [partition.get_key(data) for data in running.values_list(partition.column, flat=True)[:MAX_LIMIT]]
    # Without a global limit, each key gets the queue's slots, and a whole chunk takes one.
    slots = options.limit[1] if options.limit else MAX_LIMIT
    chunk = definition.options.chunk if (definition := registry.find(job.kind)) else None
    own = limits.get_key_room(
        running=keys.count(key), spent=spent, local_limit=slots * (chunk.size if chunk else 1)
    )
    return Room(min(room.concurrency, own.concurrency), min(room.rate, own.rate))
