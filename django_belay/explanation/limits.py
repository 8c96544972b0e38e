"""Why a queue or its workers do not let a job start."""

from django.utils.translation import gettext as _

from django_belay import conf, queues
from django_belay._api.timezones import to_utc
from django_belay.exceptions import BelayError
from django_belay.problems.metrics import read_queue
from django_belay.problems.obstacles import describe_obstacles, describe_step_limit

from .facts import JobFacts
from .style import Style


def describe_obstacle(facts: JobFacts, style: Style) -> str:
    """Return the sentences about the pause, limit or lack of slots that holds a job back, or an empty string."""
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
            is_parked = job.display_state == "scheduled" and facts.delay.rate
            text = describe_step_limit(job.pk, now, with_keys=facts.with_payloads) if is_parked else ""
            return text and style.format(
                "{text} {advice}", text=text, advice=_("Another worker would not help.")
            )
        queue = read_queue(info, conf.clock().now(), job_id=job.pk)
        is_unserved = queue.slots is None and queue.backlog.count  # The job's first sentence says so.
        if not is_unserved and (text := describe_obstacles(queue, now, with_keys=facts.with_payloads)):
            return style.format("{text}", text=text)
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
