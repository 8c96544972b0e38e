"""What the overview says first: what is wrong, and what to do about it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, Literal

from django.template.defaultfilters import filesizeformat
from django.utils import formats
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay import conf
from django_belay.admin.formatting import number, span
from django_belay.admin.payload import legible
from django_belay.admin.urls import jobs_url, page_url
from django_belay.engine.supervisor.sweeper import OLD_TRANSACTION_S

from .metrics import HOUR, Figures, QueueFigures, Worker

#: How long due jobs may wait before that is worth a sentence.
WAITS_LONG: Final = timedelta(minutes=5)
#: A share of failures, and how many there are at least, that are.
MANY_FAIL: Final = 0.05
FEWEST_FAILURES: Final = 3
MANY_DEAD_ROWS: Final = 50_000
DEAD_SHARE: Final = 0.2
LITTLE_ROOM_BYTES: Final = 256 * 2**20
INDEX_LAG_S: Final = 5.0
SLOW_WRITE_S: Final = 1.0

Level = Literal["bad", "wait"]


@dataclass(slots=True, frozen=True)
class Link:
    """Where to go on from an alarm, for who has the permission."""

    url: str
    label: str
    permission: str = "view_job"


@dataclass(slots=True, frozen=True)
class Alarm:
    """A sentence and its links.

    ``bad`` is something that stands still or fails, ``wait`` something to look at.
    """

    level: Level
    text: str
    links: tuple[Link, ...] = ()
    queue: str | None = None


def find_alarms(figures: Figures) -> list[Alarm]:
    """All there is to say, the worst first."""
    parts: list[Callable[[Figures], Iterator[Alarm]]] = [_workers, _sweeper, _queues, _schedules, _storage]
    found = [alarm for part in parts for alarm in part(figures)]
    return sorted(found, key=lambda alarm: alarm.level != "bad")


# -- workers -----------------------------------------------------------------------------


def _workers(figures: Figures) -> Iterator[Alarm]:
    ready = sum(queue.stats.ready for queue in figures.queues)
    if ready and not any(worker.standing == "working" for worker in figures.workers):
        text = ngettext(
            "No worker runs, and %(count)s job is due. Start one: manage.py belay_worker.",
            "No worker runs, and %(count)s jobs are due. Start one: manage.py belay_worker.",
            ready,
        )
        yield Alarm("bad", text % {"count": number(ready)}, (_due(),))
    for worker in figures.workers:
        if worker.standing == "stuck":
            yield _stuck(worker, figures)
        elif worker.standing == "working" and worker.facts.get("stuck"):
            yield _lost_threads(worker)


def _stuck(worker: Worker, figures: Figures) -> Alarm:
    text = _(
        "Worker %(worker)s lives, but has claimed nothing for %(span)s. Restart it: when its leases run out, "
        "others take its jobs over."
    )
    since = worker.node.claimed_at or worker.node.started_at
    said = text % {"worker": legible(worker.node.incarnation), "span": span(figures.now - since)}
    return Alarm("bad", said, (Link(jobs_of(worker), _("Its jobs")),))


def _lost_threads(worker: Worker) -> Alarm:
    count = worker.facts["stuck"]
    text = ngettext(
        "%(count)s job of worker %(worker)s does not end after its timeout and holds its thread.",
        "%(count)s jobs of worker %(worker)s do not end after their timeout and hold their threads.",
        count if type(count) is int else 2,
    )
    said = text % {"count": count, "worker": legible(worker.node.incarnation)}
    return Alarm("wait", said, (Link(jobs_of(worker), _("Its jobs")),))


def jobs_of(worker: Worker) -> str:
    """The list of what a worker process runs."""
    return jobs_url(state="running", leased_by__startswith=f"{worker.node.incarnation}:")


def _sweeper(figures: Figures) -> Iterator[Alarm]:
    if figures.lapsed_at is None:
        return
    lag = figures.now - figures.lapsed_at
    if lag < timedelta(seconds=max(30.0, 4 * conf.get().sweep_interval)):
        return
    text = _(
        "A lease ran out %(span)s ago, and nobody has taken its job back. Every worker does that, and so does "
        "manage.py belay_sweeper: is one running, and is its clock right?"
    )
    url = jobs_url(state="running", lease_until__lte=figures.now.isoformat(timespec="seconds"))
    yield Alarm("bad", text % {"span": span(lag)}, (Link(url, _("Jobs without a worker")),))


# -- queues ------------------------------------------------------------------------------


def _queues(figures: Figures) -> Iterator[Alarm]:
    has_workers = any(worker.standing == "working" for worker in figures.workers)
    for queue in figures.queues:
        yield from _failures(queue, figures)
        if queue.stats.ready:
            yield from _waiting(queue, figures, has_workers=has_workers)


def _failures(queue: QueueFigures, figures: Figures) -> Iterator[Alarm]:
    failed, ended = sum(queue.ends.failed), sum(queue.ends.failed) + sum(queue.ends.succeeded)
    share = failed / ended if ended else 0.0
    if queue.ends.failures < FEWEST_FAILURES or (ended and share < MANY_FAIL):
        return
    text = ngettext(
        "%(count)s job of %(queue)s failed in the last hour.",
        "%(count)s jobs of %(queue)s failed in the last hour.",
        queue.ends.failures,
    )
    url = jobs_url(state="failed", queue=queue.name, finished_since=figures.now - HOUR)
    said = text % {"count": number(queue.ends.failures), "queue": legible(queue.name)}
    yield Alarm("bad" if share >= 0.5 else "wait", said, (Link(url, _("What failed")),), queue.name)


def _waiting(queue: QueueFigures, figures: Figures, *, has_workers: bool) -> Iterator[Alarm]:
    level: Level = "wait"
    oldest = queue.stats.oldest_ready_at
    if queue.info.is_paused:
        text = ngettext(
            "%(queue)s is paused, and %(count)s job is due.",
            "%(queue)s is paused, and %(count)s jobs are due.",
            queue.stats.ready,
        )
    elif has_workers and queue.slots is None:
        level = "bad"
        text = ngettext(
            '%(count)s job is due in %(queue)s, which no worker serves. Name the queue in BELAY["QUEUES"], or '
            "start a worker with --queue.",
            '%(count)s jobs are due in %(queue)s, which no worker serves. Name the queue in BELAY["QUEUES"], or '
            "start a worker with --queue.",
            queue.stats.ready,
        )
    elif has_workers and oldest is not None and figures.now - oldest >= WAITS_LONG:
        text = _why_it_waits(queue)
    else:
        return
    waited = span(figures.now - oldest) if oldest is not None else ""
    said = text % {"queue": legible(queue.name), "count": number(queue.stats.ready), "span": waited}
    yield Alarm(level, said, (_due(queue.name), _page_of(queue)), queue.name)


def _due(queue: str | None = None) -> Link:
    url = jobs_url(state="ready") if queue is None else jobs_url(state="ready", queue=queue)
    return Link(url, _("Jobs that are due"))


def _page_of(queue: QueueFigures) -> Link:
    return Link(page_url("queue_change", queue.name), _("The queue"), "view_queue")


def _why_it_waits(queue: QueueFigures) -> str:
    limits, running = queue.info.effective.limits, queue.stats.running
    if limits.global_limit is not None and limits.partition is None and running >= limits.global_limit:
        return _(
            "Jobs of %(queue)s wait for up to %(span)s: as many run as its limit for all workers allows."
        )
    if limits.rate is not None and queue.rate_spent + limits.rate.estimate > limits.rate.allowed:
        return _("Jobs of %(queue)s wait for up to %(span)s: its rate is used up.")
    if queue.slots is not None and running >= queue.slots:
        return _(
            "Jobs of %(queue)s wait for up to %(span)s: every slot for it is taken. Add a worker, or raise its limit."
        )
    if limits.partition is not None:
        return _("Jobs of %(queue)s wait for up to %(span)s: those with the same key take turns.")
    return _(
        "Jobs of %(queue)s wait for up to %(span)s, though workers have room for them: see what these log."
    )


# -- schedules ---------------------------------------------------------------------------


def _schedules(figures: Figures) -> Iterator[Alarm]:
    for one in figures.schedules:
        level: Level = "bad"
        schedule, job = one.schedule, one.job
        link = Link(page_url("cron_change", schedule.name), _("The schedule"), "view_cron")
        facts = {"name": legible(schedule.name)}
        if schedule.problem is not None:
            text = _("Schedule %(name)s is not fired: %(problem)s")
            facts["problem"] = schedule.problem
        elif one.missed is not None:
            text = _(
                "Schedule %(name)s was due at %(at)s UTC, and nobody fired it. Workers do that: is one running?"
            )
            facts["at"] = formats.date_format(one.missed, "DATETIME_FORMAT")
        elif not schedule.is_registered:
            level = "wait"
            text = _(
                "Schedule %(name)s starts %(kind)s, which is no job of this project: do other workers know it?"
            )
            facts["kind"] = legible(schedule.kind)
        elif job is not None and job.state == "failed":
            level = "wait"
            text = _("The last job of schedule %(name)s failed.")
            link = Link(page_url("job_change", job.pk), _("The job"))
        else:
            continue
        yield Alarm(level, text % facts, (link,))


# -- storage -----------------------------------------------------------------------------


def _storage(figures: Figures) -> Iterator[Alarm]:
    facts: dict[str, Any] = dict(figures.storage)
    yield from _journal(facts) if "generation" in facts else _postgres(facts)


def _postgres(facts: dict[str, Any]) -> Iterator[Alarm]:
    age_s = facts["transaction_s"]
    if age_s is not None and age_s > OLD_TRANSACTION_S:
        text = _(
            "A transaction of %(application)s has been open for %(span)s. Until it ends, dead rows pile up and "
            "claims slow down: SELECT pg_terminate_backend(%(pid)s) ends it."
        )
        said = text % {
            "application": legible(facts["transaction_application"] or "") or _("an unnamed client"),
            "span": span(timedelta(seconds=age_s)),
            "pid": facts["transaction_pid"],
        }
        yield Alarm("bad", said)
    if facts["dead_rows"] > max(MANY_DEAD_ROWS, DEAD_SHARE * facts["rows"]):
        text = _(
            "belay_jobs has %(count)s dead rows, which slow down claims: VACUUM belay_jobs removes them."
        )
        yield Alarm("wait", text % {"count": number(facts["dead_rows"])})


def _journal(facts: dict[str, Any]) -> Iterator[Alarm]:
    if facts["room_bytes"] < LITTLE_ROOM_BYTES:
        text = _("The journal may write %(size)s more before it refuses: free space on its disk.")
        yield Alarm("bad", text % {"size": filesizeformat(facts["room_bytes"])})
    if facts["index_lag_s"] is None:
        yield Alarm("bad", _("Nobody writes the journal's index: these pages show what it held last."))
    elif facts["index_lag_s"] > INDEX_LAG_S:
        text = _("These pages are %(span)s behind the journal: its owner is busy.")
        yield Alarm("wait", text % {"span": span(timedelta(seconds=facts["index_lag_s"]))})
    if (facts["last_write_s"] or 0) > SLOW_WRITE_S:
        text = _("The journal's last write took %(span)s: its disk is slow.")
        yield Alarm("wait", text % {"span": span(timedelta(seconds=facts["last_write_s"]))})
