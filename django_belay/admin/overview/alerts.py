"""The alerts at the top of the overview page."""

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
from django_belay.admin.formatting import format_duration, format_number, format_seconds
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import jobs_url, page_url
from django_belay.engine.supervisor.sweeper import OLD_TRANSACTION_S

from .metrics import Metrics, QueueMetrics, Worker

#: Alert when a due job has waited this long.
LONG_WAIT: Final = timedelta(minutes=5)
#: Alert when a queue reaches both this failure rate and this number of failed or retrying jobs.
MIN_FAILURE_RATE: Final = 0.05
MIN_FAILURES: Final = 3
MAX_DEAD_ROWS: Final = 50_000
MAX_DEAD_ROW_RATIO: Final = 0.2
LOW_SPACE_BYTES: Final = 256 * 2**20
HIGH_BUDGET_SHARE: Final = 0.9
INDEX_LAG_S: Final = 5.0
SLOW_WRITE_S: Final = 1.0

Level = Literal["bad", "wait"]


@dataclass(slots=True, frozen=True)
class Link:
    """A link in an alert, shown only to users with ``permission``."""

    url: str
    label: str
    permission: str = "view_job"


@dataclass(slots=True, frozen=True)
class Alert:
    """A problem to report. ``level`` is ``"bad"`` for an error or ``"wait"`` for a warning."""

    level: Level
    text: str
    links: tuple[Link, ...] = ()
    queue: str | None = None


def find_alerts(metrics: Metrics) -> list[Alert]:
    """Return all current alerts, errors first."""
    checks: list[Callable[[Metrics], Iterator[Alert]]] = [_workers, _sweeper, _queues, _schedules, _storage]
    alerts = [alert for check in checks for alert in check(metrics)]
    return sorted(alerts, key=lambda alert: alert.level != "bad")


def _workers(metrics: Metrics) -> Iterator[Alert]:
    ready = sum(queue.stats.ready for queue in metrics.queues if not _is_left_to_elixir(queue, metrics))
    if ready and not any(worker.status == "working" for worker in metrics.workers):
        text = ngettext(
            "%(count)s job is due, but no workers are running. Start one with manage.py belay_worker.",
            "%(count)s jobs are due, but no workers are running. Start one with manage.py belay_worker.",
            ready,
        )
        yield Alert("bad", text % {"count": format_number(ready)}, (_due_jobs_link(),))
    for worker in metrics.workers:
        if worker.status == "stuck":
            yield _stuck(worker, metrics)
        elif worker.status == "working" and worker.stats.get("stuck"):
            yield _blocked_threads(worker)


def _stuck(worker: Worker, metrics: Metrics) -> Alert:
    text = _(
        "Worker %(worker)s is running but has not claimed jobs for %(duration)s. Restart it. Other workers "
        "will take over its jobs when their leases expire."
    )
    since = worker.node.claimed_at or worker.node.started_at
    message = text % {
        "worker": sanitize(worker.node.incarnation),
        "duration": format_duration(metrics.now - since),
    }
    return Alert("bad", message, (Link(worker_jobs_url(worker), _("View running jobs")),))


def _blocked_threads(worker: Worker) -> Alert:
    count = worker.stats["stuck"]
    text = ngettext(
        "%(count)s job on worker %(worker)s timed out but is still blocking a thread.",
        "%(count)s jobs on worker %(worker)s timed out but are still blocking threads.",
        count if type(count) is int else 2,
    )
    message = text % {"count": count, "worker": sanitize(worker.node.incarnation)}
    return Alert("wait", message, (Link(worker_jobs_url(worker), _("View running jobs")),))


def worker_jobs_url(worker: Worker) -> str:
    """Return the changelist URL for the jobs that a worker process is running."""
    return jobs_url(state="running", leased_by__startswith=f"{worker.node.incarnation}:")


def _sweeper(metrics: Metrics) -> Iterator[Alert]:
    if metrics.oldest_expired_lease is None:
        return
    lag = metrics.now - metrics.oldest_expired_lease
    if lag < timedelta(seconds=max(30.0, 4 * conf.get().sweep_interval_s)):
        return
    text = _(
        "A lease expired %(duration)s ago and its job has not been reclaimed. Check that a worker or "
        "manage.py belay_sweeper is running and that its clock is correct."
    )
    url = jobs_url(state="running", lease_until__lte=metrics.now.isoformat(timespec="seconds"))
    yield Alert(
        "bad", text % {"duration": format_duration(lag)}, (Link(url, _("View jobs with expired leases")),)
    )


def _queues(metrics: Metrics) -> Iterator[Alert]:
    has_workers = any(worker.status == "working" for worker in metrics.workers)
    for queue in metrics.queues:
        yield from _failures(queue)
        yield from _shared_with_elixir(queue, metrics)
        if queue.stats.ready and not _is_left_to_elixir(queue, metrics):
            yield from _waiting(queue, metrics, has_workers=has_workers)


def _is_python_queue(queue: QueueMetrics) -> bool:
    return queue.info.in_settings or queue.slots is not None


def _is_left_to_elixir(queue: QueueMetrics, metrics: Metrics) -> bool:
    return queue.name in metrics.elixir_queues and not _is_python_queue(queue)


def _shared_with_elixir(queue: QueueMetrics, metrics: Metrics) -> Iterator[Alert]:
    if not metrics.elixir_queues or not _is_python_queue(queue):
        return
    info = queue.info
    is_only_paused = not info.opts and (info.is_paused or info.paused_nodes)
    if queue.name in metrics.elixir_queues:
        text = _(
            "Queue %(queue)s contains Elixir jobs but is also a queue of this project. Give each SDK its own "
            "queues, and start workers with --queue."
        )
    elif info.opts is not None and not is_only_paused:
        text = _(
            "Queue %(queue)s has runtime limits, so Elixir nodes also serve it and fail its Python jobs. "
            "Reset the queue to its settings."
        )
    else:
        return
    link = Link(page_url("queue_change", queue.name), _("View queue"), "view_queue")
    yield Alert("wait", text % {"queue": sanitize(queue.name)}, (link,), queue.name)


def _failures(queue: QueueMetrics) -> Iterator[Alert]:
    """Report failed and retrying jobs, unless they are expected, or few compared with those that succeeded."""
    outcomes = queue.outcomes
    failures = max(outcomes.failures - queue.expected_failures, 0)
    retries = max(queue.retrying - queue.expected_retries, 0)
    failing = sum(outcomes.failed) * failures / (outcomes.failures or 1) + retries
    total = failing + sum(outcomes.succeeded)
    share = failing / total if total else 0.0
    if failures + retries < MIN_FAILURES or (total and share < MIN_FAILURE_RATE):
        return
    failed = ngettext(
        "%(count)s job in queue %(queue)s failed in the last hour.",
        "%(count)s jobs in queue %(queue)s failed in the last hour.",
        failures,
    )
    retrying = ngettext(
        "%(count)s job in queue %(queue)s is retrying after an error.",
        "%(count)s jobs in queue %(queue)s are retrying after an error.",
        retries,
    )
    message = " ".join(
        text % {"count": format_number(count), "queue": sanitize(queue.name)}
        for text, count in ((failed, failures), (retrying, retries))
        if count
    )
    link = Link(page_url("failure_changelist", queue=queue.name), _("View failures"))
    yield Alert("bad" if share >= 0.5 else "wait", message, (link,), queue.name)


def _waiting(queue: QueueMetrics, metrics: Metrics, *, has_workers: bool) -> Iterator[Alert]:
    level: Level = "wait"
    oldest = queue.stats.oldest_ready_at
    if queue.info.is_paused:
        text = ngettext(
            "Queue %(queue)s is paused and has %(count)s job due.",
            "Queue %(queue)s is paused and has %(count)s jobs due.",
            queue.stats.ready,
        )
    elif has_workers and queue.slots is None:
        level = "bad"
        text = ngettext(
            'Queue %(queue)s has %(count)s job due but no workers. Add the queue to BELAY["QUEUES"] or '
            "start a worker with --queue.",
            'Queue %(queue)s has %(count)s jobs due but no workers. Add the queue to BELAY["QUEUES"] or '
            "start a worker with --queue.",
            queue.stats.ready,
        )
    elif has_workers and oldest is not None and metrics.now - oldest >= LONG_WAIT:
        text = _explain_backlog(queue)
    else:
        return
    waited = format_duration(metrics.now - oldest) if oldest is not None else ""
    message = text % {
        "queue": sanitize(queue.name),
        "count": format_number(queue.stats.ready),
        "duration": waited,
    }
    queue_link = Link(page_url("queue_change", queue.name), _("View queue"), "view_queue")
    yield Alert(level, message, (_due_jobs_link(queue.name), queue_link), queue.name)


def _due_jobs_link(queue: str | None = None) -> Link:
    return Link(jobs_url(state="ready", queue=queue), _("View due jobs"))


def _explain_backlog(queue: QueueMetrics) -> str:
    limits, running = queue.info.effective.limits, queue.stats.running
    if limits.global_limit is not None and limits.partition is None and running >= limits.global_limit:
        return _(
            "Jobs in queue %(queue)s have waited up to %(duration)s because the global concurrency limit "
            "has been reached."
        )
    if limits.rate is not None and queue.rate_spent + limits.rate.estimate > limits.rate.allowed:
        return _(
            "Jobs in queue %(queue)s have waited up to %(duration)s because the rate limit has been reached."
        )
    if queue.slots is not None and running >= queue.slots:
        return _(
            "Jobs in queue %(queue)s have waited up to %(duration)s because all worker slots are busy. Add "
            "a worker or increase the concurrency."
        )
    if limits.partition is not None:
        return _(
            "Jobs in queue %(queue)s have waited up to %(duration)s behind other jobs with the same "
            "partition key."
        )
    return _(
        "Jobs in queue %(queue)s have waited up to %(duration)s although workers have free slots. Check the "
        "worker logs."
    )


def _schedules(metrics: Metrics) -> Iterator[Alert]:
    for item in metrics.schedules:
        level: Level = "bad"
        schedule, job = item.schedule, item.job
        link = Link(page_url("cron_change", schedule.name), _("View schedule"), "view_cron")
        params = {"name": sanitize(schedule.name)}
        if schedule.problem is not None:
            text = _("Schedule %(name)s cannot run: %(problem)s")
            params["problem"] = schedule.problem
        elif item.missed is not None:
            text = _("Schedule %(name)s missed its run at %(at)s UTC. Check that a worker is running.")
            params["at"] = formats.date_format(item.missed, "DATETIME_FORMAT")
        elif not (schedule.is_registered or schedule.is_external):
            level = "wait"
            text = _(
                "Schedule %(name)s enqueues %(kind)s, which is not registered in this project. Check that "
                "another worker can run it."
            )
            params["kind"] = sanitize(schedule.kind)
        elif job is not None and job.state == "failed":
            level = "wait"
            text = _("The last job of schedule %(name)s failed.")
            link = Link(page_url("job_change", job.pk), _("View job"))
        else:
            continue
        yield Alert(level, text % params, (link,))


def _storage(metrics: Metrics) -> Iterator[Alert]:
    stats: dict[str, Any] = dict(metrics.storage)
    yield from _journal(stats) if "generation" in stats else _postgres(stats)


def _postgres(stats: dict[str, Any]) -> Iterator[Alert]:
    age_s = stats["transaction_s"]
    if age_s is not None and age_s > OLD_TRANSACTION_S:
        text = _(
            "A transaction from %(application)s has been open for %(duration)s, so dead rows are "
            "accumulating and slowing down claims. To end it, run SELECT pg_terminate_backend(%(pid)s)."
        )
        message = text % {
            "application": sanitize(stats["transaction_application"] or "") or _("an unnamed client"),
            "duration": format_seconds(age_s),
            "pid": stats["transaction_pid"],
        }
        yield Alert("bad", message)
    if stats["dead_rows"] > max(MAX_DEAD_ROWS, MAX_DEAD_ROW_RATIO * stats["rows"]):
        text = _(
            "The belay_jobs table has %(count)s dead rows, which slow down claims. Run VACUUM belay_jobs to "
            "remove them."
        )
        yield Alert("wait", text % {"count": format_number(stats["dead_rows"])})


def _journal(stats: dict[str, Any]) -> Iterator[Alert]:
    if stats["room_bytes"] < LOW_SPACE_BYTES:
        text = _("The journal will reject writes after another %(size)s. Free up disk space.")
        yield Alert("bad", text % {"size": filesizeformat(stats["room_bytes"])})
    for option, usage in stats.get("budgets", {}).items():  # An older owner doesn't report budgets.
        if usage["used"] >= HIGH_BUDGET_SHARE * usage["limit"]:
            text = _(
                "The journal uses %(used)s of the %(limit)s that %(option)s allows, and rejects new jobs at "
                "that limit."
            )
            sizes = {name: filesizeformat(size) for name, size in usage.items()}
            yield Alert("bad", text % {"option": option, **sizes})
    if stats["index_lag_s"] is None:
        yield Alert("bad", _("The journal index is not being updated, so the admin may show outdated data."))
    elif stats["index_lag_s"] > INDEX_LAG_S:
        text = _("The admin is %(duration)s behind the journal because the journal owner is busy.")
        yield Alert("wait", text % {"duration": format_seconds(stats["index_lag_s"])})
    if (stats["last_write_s"] or 0) > SLOW_WRITE_S:
        text = _("The last journal write took %(duration)s. The disk may be slow.")
        yield Alert("wait", text % {"duration": format_seconds(stats["last_write_s"])})
