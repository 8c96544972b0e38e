"""The rules that decide what counts as a problem."""

from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, timedelta
from typing import Any, Final

from django.db import DatabaseError, InterfaceError
from django.template.defaultfilters import filesizeformat
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay import conf
from django_belay._api.formatting import DisplayCount, format_duration, format_number, format_seconds
from django_belay.engine.supervisor.scheduler import MAX_CLOCK_SKEW
from django_belay.engine.supervisor.sweeper import OLD_TRANSACTION_S
from django_belay.exceptions import BelayError
from django_belay.parsing.cron import MAX_AGE
from django_belay.problems.base import Level, Link, Problem
from django_belay.problems.base import format_name as _name
from django_belay.problems.failing import describe_owed_work
from django_belay.problems.frozen_jobs import describe_group
from django_belay.problems.metrics import Metrics, QueueMetrics, Worker, read_metrics
from django_belay.problems.obstacles import LONG_WAIT, describe_obstacles, describe_spent_cap
from django_belay.problems.overdue import describe_overdue_frozen
from django_belay.problems.snapshots import describe_release, describe_snapshot
from django_belay.records.reports import Report
from django_belay.records.reserved import DISCARDED_SCOPE, INBOX_SCOPE, MISSED_UNDOS_SCOPE, OVER_BUDGET_SCOPE
from django_belay.records.retention import MAX_PROBLEMS
from django_belay.schedules import Schedule
from django_belay.utils.printable import printable
from django_belay.utils.shell import format_argument

#: A step's rate limit that needs this long for its parked jobs, and more than one period, is a problem.
LONG_BACKLOG: Final = timedelta(hours=1)
#: How long to report a missed run that the workers will not make up for.
SKIPPED_RUN_AGE: Final = timedelta(days=1)
MAX_DEAD_ROWS: Final = 50_000
MAX_DEAD_ROW_RATIO: Final = 0.2
LOW_SPACE_BYTES: Final = 256 * 2**20
HIGH_BUDGET_SHARE: Final = 0.9
INDEX_LAG_S: Final = 5.0
SLOW_WRITE_S: Final = 1.0


def find_problems() -> list[Problem]:
    """Return the current problems, errors first. An unavailable storage backend is returned as a problem."""
    return examine()[1]


def examine() -> tuple[Metrics | None, list[Problem]]:
    """Return the current state, or ``None`` if the storage backend is unavailable, and its problems."""
    try:
        metrics = read_metrics()
    except (BelayError, DatabaseError, InterfaceError) as error:
        return None, [describe_outage(error)]
    rules = (
        _workers,
        _clocks,
        _sweeper,
        _pruning,
        _mismatched,
        _overdue_frozen,
        _failing,
        _exceeded_budgets,
        _discarded,
        _diverged,
        _missed_undos,
        _unread_messages,
        _unknown_kinds,
        _queues,
        _rate_backlogs,
        _rate_pauses,
        _spent_caps,
        _schedules,
        _storage,
    )
    problems = [problem for rule in rules for problem in rule(metrics)]
    # A full disk goes first, because it causes other problems.
    return metrics, sorted(
        problems, key=lambda problem: (problem.level != "error", problem.key != "disk-space")
    )


def describe_outage(error: Exception) -> Problem:
    """Return the problem for an error that kept the storage backend from being read."""
    text = _("The storage backend is unavailable: %(error)s") % {
        "error": printable(" ".join(str(error).split()))
    }
    return Problem("storage", "error", text)


def may_be_hidden(key: str, present: Collection[str]) -> bool:
    """Return whether a queue's problem may only be missing from ``present`` because a worse one covers it."""
    rule, _colon, queue = key.partition(":")
    return rule in ("unserved", "backlog") and any(
        other in ("no-workers", f"unserved:{queue}", f"paused:{queue}") or other.startswith("stuck:")
        for other in present
    )


def _has_workers(metrics: Metrics, *statuses: str) -> bool:
    return any(worker.status in statuses for worker in metrics.workers)


def _workers(metrics: Metrics) -> Iterator[Problem]:
    ready = DisplayCount.add_up(
        queue.count("startable") for queue in metrics.queues if not _is_left_to_elixir(queue, metrics)
    )
    if ready and not _has_workers(metrics, "working", "stuck"):
        text = ngettext(
            "%(count)s job is due, but no workers are running. Start one with manage.py belay_worker.",
            "%(count)s jobs are due, but no workers are running. Start one with manage.py belay_worker.",
            ready,
        )
        yield Problem("no-workers", "error", text % {"count": ready}, (_due_jobs_link(),))
    elif metrics.overdue and not _has_workers(metrics, "working", "stuck"):
        text = ngettext(
            "%(count)s job has passed its deadline, but no workers are running. Start one with manage.py belay_worker.",
            "%(count)s jobs have passed their deadlines, but no workers are running. Start one with manage.py "
            "belay_worker.",
            metrics.overdue,
        )
        yield Problem("no-workers", "error", text % {"count": metrics.overdue})
    for worker in metrics.workers:
        if worker.status == "stuck":
            yield _stuck(worker, metrics)
        elif worker.status == "working" and worker.stats.get("stuck"):
            yield _blocked_threads(worker)


def _stuck(worker: Worker, metrics: Metrics) -> Problem:
    if _is_low_on_space(metrics.storage):
        text = _(
            "Worker %(worker)s is running but has not claimed jobs for %(duration)s. Free up disk space for the "
            "journal. Until then, don't stop the worker, because it may hold results that it could not write."
        )
    else:
        text = _(
            "Worker %(worker)s is running but has not claimed jobs for %(duration)s. Restart it. Other workers "
            "will take over its jobs when their leases expire."
        )
    since = worker.node.claimed_at or worker.node.started_at
    message = text % {
        "worker": _name(worker.node.incarnation),
        "duration": format_duration(metrics.now - since),
    }
    return Problem(f"stuck:{worker.node.incarnation}", "error", message, (running_jobs_link(worker),))


def _blocked_threads(worker: Worker) -> Problem:
    count = worker.stats["stuck"]
    text = ngettext(
        "%(count)s job on worker %(worker)s timed out but is still blocking a thread.",
        "%(count)s jobs on worker %(worker)s timed out but are still blocking threads.",
        count if type(count) is int else 2,
    )
    message = text % {"count": count, "worker": _name(worker.node.incarnation)}
    return Problem(f"blocked:{worker.node.incarnation}", "warning", message, (running_jobs_link(worker),))


def running_jobs_link(worker: Worker) -> Link:
    """Return the link to the jobs that a worker process is running."""
    query = {"state": "running", "leased_by__startswith": f"{worker.node.incarnation}:"}
    return Link(_("View running jobs"), "job_changelist", query=query)


def _clocks(metrics: Metrics) -> Iterator[Problem]:
    for node, skew_s in sorted(metrics.clock_skews.items()):
        if skew_s > 0:
            text = _(
                "The clock of node %(node)s is %(duration)s ahead of the storage backend's. Jobs that it "
                "enqueues may run late, so synchronize both clocks with NTP."
            )
        else:
            text = _(
                "The clock of node %(node)s is %(duration)s behind the storage backend's. Its workers may run "
                "jobs late or twice, so synchronize both clocks with NTP."
            )
        message = text % {"node": _name(node), "duration": format_seconds(abs(skew_s))}
        yield Problem(f"clock:{node}", "warning", message)


def _sweeper(metrics: Metrics) -> Iterator[Problem]:
    if metrics.oldest_expired_lease is None:
        return
    lag = metrics.now - metrics.oldest_expired_lease
    if lag < timedelta(seconds=max(30.0, 4 * conf.get().sweep_interval_s)):
        return
    text = _(
        "A lease expired %(duration)s ago and its job has not been reclaimed. Check that a worker or "
        "manage.py belay_sweeper is running and that its clock is correct."
    )
    query = {"state": "running", "lease_until__lte": metrics.now.isoformat(timespec="seconds")}
    link = Link(_("View jobs with expired leases"), "job_changelist", query=query)
    yield Problem("expired-leases", "error", text % {"duration": format_duration(lag)}, (link,))


def _pruning(metrics: Metrics) -> Iterator[Problem]:
    reported = (worker.stats.get("prune_lag_s") for worker in metrics.workers if worker.status != "gone")
    if lags := [lag for lag in reported if type(lag) is int]:
        text = _(
            "Jobs expire faster than they can be deleted, and pruning is %(duration)s behind. Run fewer worker "
            "processes, or give the database more capacity."
        )
        yield Problem("pruning", "warning", text % {"duration": format_seconds(max(lags))})


def _mismatched(metrics: Metrics) -> Iterator[Problem]:
    return map(describe_group, metrics.mismatches)


def _overdue_frozen(metrics: Metrics) -> Iterator[Problem]:
    return describe_overdue_frozen(metrics.overdue_frozen)


def _failing(metrics: Metrics) -> Iterator[Problem]:
    for item in metrics.failing:
        number = item.failed - item.cancelled - item.gave_up
        failed = ngettext("%(count)s %(kind)s job failed.", "%(count)s %(kind)s jobs failed.", number)
        cancelled = ngettext(
            "%(count)s %(kind)s job was cancelled.", "%(count)s %(kind)s jobs were cancelled.", item.cancelled
        )
        gave_up = ngettext(
            "%(count)s %(kind)s job failed until its deadline.",
            "%(count)s %(kind)s jobs failed until their deadlines.",
            item.gave_up,
        )
        retrying = ngettext(
            "%(count)s %(kind)s job is retrying after errors.",
            "%(count)s %(kind)s jobs are retrying after errors.",
            item.retrying,
        )
        more = DisplayCount(item.retrying, has_more=item.has_more)
        message = " ".join(
            text % {"count": count, "kind": _name(item.kind)}
            for text, count in (
                (failed, DisplayCount(number)),
                (cancelled, DisplayCount(item.cancelled)),
                (gave_up, DisplayCount(item.gave_up)),
                (retrying, more),
            )
            if count
        )
        if item.owes_work:
            message += " " + describe_owed_work()
        link = Link(_("View failures"), "failure_changelist", query={"kind": item.kind})
        last_failure = metrics.now if item.keeps_retrying else item.last_failure
        queue = min(item.queues) if len(item.queues) == 1 else None
        key = f"failing:{item.kind}"
        yield Problem(key, "warning", message, (link,), queue, last_failure, last_incident=item.last_failure)


def _exceeded_budgets(metrics: Metrics) -> Iterator[Problem]:
    for job_id, kind in metrics.exceeded_budgets:
        text = _(
            "Job %(id)s (%(kind)s) has exceeded its budget, which stopped its descendants. Retry it with a higher "
            "budget. To end this warning instead, run: %(command)s"
        )
        command = f"belay_signal clear '{OVER_BUDGET_SCOPE}' {job_id}"
        message = text % {"id": job_id, "kind": _name(kind), "command": command}
        link = Link(_("View job"), "job_change", (str(job_id),))
        yield Problem(f"budget:{job_id}", "warning", message, (link,))


def _discarded(metrics: Metrics) -> Iterator[Problem]:
    for report in metrics.discarded:
        if type(report.payload) is int:
            text = _(
                "Only %(limit)s old failures of %(kind)s are kept, so the oldest were dismissed and deleted "
                "(%(count)s affected). To end this warning, run: %(command)s"
            )
            kind = _name(report.name)
            message = text % {
                "limit": format_number(MAX_PROBLEMS),
                "kind": kind,
                "count": format_number(report.payload),
                "command": f"belay_signal clear '{DISCARDED_SCOPE}' {format_argument(report.name)}",
            }
            link = Link(_("View failures"), "failure_changelist", query={"kind": report.name})
            yield Problem(
                f"discarded:{report.name}", "warning", message, (link,), last_incident=report.inserted_at
            )


def _missed_undos(metrics: Metrics) -> Iterator[Problem]:
    for item in metrics.missed_undos:
        for job_id, state, detail in item.listed:
            text = _(
                "Job %(id)s (%(kind)s) needs attention. %(detail)s To end this warning, run: %(command)s"
            )
            # Only a failed job can be dismissed.
            command = (
                "belay_jobs dismiss" if state == "failed" else f"belay_signal clear '{MISSED_UNDOS_SCOPE}'"
            )
            message = text % {
                "id": job_id,
                "kind": _name(item.kind),
                "detail": printable(detail),
                "command": f"{command} {job_id}",
            }
            link = Link(_("View job"), "job_change", (str(job_id),))
            yield Problem(f"diverged:{item.kind}:{job_id}", "warning", message, (link,))
        if item.others:
            text = ngettext(
                "%(count)s more %(kind)s job needs attention.",
                "%(count)s more %(kind)s jobs need attention.",
                item.others,
            )
            message = text % {
                "count": DisplayCount(item.others, has_more=item.has_more),
                "kind": _name(item.kind),
            }
            link = Link(_("View jobs"), "job_changelist", query={"kind": item.kind})
            key = f"diverged:{item.kind}:more"
            yield Problem(key, "warning", message, (link,), last_incident=item.last_aborted)


def _diverged(metrics: Metrics) -> Iterator[Problem]:
    for report in metrics.divergences:
        match report.payload:
            case {"job": int(job_id), "text": str(stored)}:
                is_warning, detail = Report.decode(stored)
                if is_warning:
                    text = _(
                        "Job %(id)s (%(kind)s) needs attention. %(detail)s "
                        "To end this warning, run: belay_signal clear '$diverged' %(argument)s"
                    )
                else:
                    text = _("Job %(id)s (%(kind)s) diverged from its step history. %(detail)s")
                kind, argument = _name(report.name), format_argument(report.name)
                message = text % {
                    "id": job_id,
                    "kind": kind,
                    "detail": printable(detail),
                    "argument": argument,
                }
                link = Link(_("View job"), "job_change", (str(job_id),))
                key = f"diverged:{report.name}"
                yield Problem(key, "warning", message, (link,), last_incident=report.inserted_at)


def _unread_messages(metrics: Metrics) -> Iterator[Problem]:
    for job_id, total in metrics.unread_messages:
        text = _(
            "Job %(id)s finished without reading its messages (%(count)s affected). "
            "To delete them and end this warning, run: %(command)s"
        )
        command = f"belay_signal clear '{INBOX_SCOPE}' {job_id}"
        message = text % {"id": job_id, "count": format_number(total), "command": command}
        link = Link(_("View job"), "job_change", (str(job_id),))
        yield Problem(f"unread:{job_id}", "warning", message, (link,))


def _unknown_kinds(metrics: Metrics) -> Iterator[Problem]:
    for kind, count in sorted(metrics.unknown_kinds.items()):
        text = ngettext(
            "%(count)s %(kind)s job cannot run because no worker of its queue knows that kind. If the function "
            "was moved or renamed, add the kind to its aliases. If it was removed, cancel the job.",
            "%(count)s %(kind)s jobs cannot run because no worker of their queue knows that kind. If the function "
            "was moved or renamed, add the kind to its aliases. If it was removed, cancel the jobs.",
            count,
        )
        message = text % {"count": format_number(count), "kind": _name(kind)}
        link = Link(_("View jobs"), "job_changelist", query={"kind": kind})
        yield Problem(f"unknown-kind:{kind}", "warning", message, (link,))


def _queues(metrics: Metrics) -> Iterator[Problem]:
    for queue in metrics.queues:
        yield from _shared_with_elixir(queue, metrics)
        if queue.stats.ready and not _is_left_to_elixir(queue, metrics):
            yield from _waiting(queue, metrics)


def _is_python_queue(queue: QueueMetrics) -> bool:
    return queue.info.in_settings or queue.slots is not None


def _is_left_to_elixir(queue: QueueMetrics, metrics: Metrics) -> bool:
    return queue.name in metrics.elixir_queues and not _is_python_queue(queue)


def _shared_with_elixir(queue: QueueMetrics, metrics: Metrics) -> Iterator[Problem]:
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
    message = text % {"queue": _name(queue.name)}
    yield Problem(f"elixir:{queue.name}", "warning", message, (_queue_link(queue),), queue.name)


def _waiting(queue: QueueMetrics, metrics: Metrics) -> Iterator[Problem]:
    level: Level = "warning"
    waited = metrics.now - (queue.stats.oldest_ready_at or metrics.now)
    if queue.info.is_paused or queue.paused_on:
        key = "paused"
        text = ngettext(
            "Queue %(queue)s is paused and has %(count)s job due.",
            "Queue %(queue)s is paused and has %(count)s jobs due.",
            queue.stats.ready,
        )
    elif queue.slots is not None and waited >= LONG_WAIT:
        key, text = "backlog", _("Jobs in queue %(queue)s have waited up to %(duration)s.")
    elif queue.slots is None and queue.backlog.count and _is_unserved(queue, metrics):
        key, level = "unserved", "error"
        text = ngettext(
            'Queue %(queue)s has %(count)s job due but no workers. Add the queue to BELAY["QUEUES"] or '
            "start a worker with --queue.",
            'Queue %(queue)s has %(count)s jobs due but no workers. Add the queue to BELAY["QUEUES"] or '
            "start a worker with --queue.",
            queue.stats.ready,
        )
    else:
        return
    message = text % {
        "queue": _name(queue.name),
        "count": queue.count("ready"),
        "duration": format_duration(waited),
    }
    if key != "unserved" and not queue.info.is_paused:
        message = f"{message} {describe_obstacles(queue, metrics.now)}".rstrip()
    links = (_due_jobs_link(queue=queue.name), _queue_link(queue))
    yield Problem(f"{key}:{queue.name}", level, message, links, queue.name)


def _is_unserved(queue: QueueMetrics, metrics: Metrics) -> bool:
    """Return whether a queue's lack of workers is not already reported as no workers or a stuck worker."""
    return _has_workers(metrics, "working", "stuck") and not any(
        worker.status == "stuck" and queue.name in worker.limits for worker in metrics.workers
    )


def _due_jobs_link(**filters: str) -> Link:
    return Link(_("View due jobs"), "job_changelist", query={"state": "due", **filters})


def _queue_link(queue: QueueMetrics) -> Link:
    return Link(_("View queue"), "queue_change", (queue.name,), permission="view_queue")


def _rate_backlogs(metrics: Metrics) -> Iterator[Problem]:
    for usage in metrics.step_rates:
        period = timedelta(seconds=min((rate.period_s for rate in usage.used if rate.period_s), default=0))
        if usage.backlog >= LONG_BACKLOG and usage.backlog > period:
            text = _("Rate limit %(name)s has a backlog of %(duration)s (waiting jobs: %(count)s).")
            values = {"duration": format_duration(usage.backlog), "count": format_number(usage.waiting)}
            message = text % {"name": _name(usage.name), **values}
            if usage.name not in conf.get().rates:
                advice = _("The limit is no longer in RATES. To run the jobs sooner, reschedule them.")
                message = f"{message} {advice}"
            yield Problem(f"rate-backlog:{usage.name}", "warning", message)


def _rate_pauses(metrics: Metrics) -> Iterator[Problem]:
    for usage in metrics.step_rates:
        if usage.paused_until and usage.paused_until - metrics.now >= LONG_WAIT:
            text = _(
                "RetryAfter has paused rate limit %(name)s for another %(duration)s. "
                "To lift the pause, run: %(command)s"
            )
            if usage.per_key:
                text = _(
                    "RetryAfter has paused keys of rate limit %(name)s for up to %(duration)s "
                    "(paused keys: %(count)s). To lift the pause, run: %(command)s"
                )
            message = text % {
                "name": _name(usage.name),
                "duration": format_duration(usage.paused_until - metrics.now),
                "count": format_number(usage.paused_keys),
                "command": f"belay_rate lift {format_argument(usage.name)}",
            }
            yield Problem(f"rate-paused:{usage.name}", "warning", message)


def _spent_caps(metrics: Metrics) -> Iterator[Problem]:
    """Report the caps without keys. It is normal for a key to reach its own."""
    for usage in metrics.step_rates:
        for cap, used in usage.used.items():
            if cap.is_cap and not cap.per_key and used >= cap.allowed and usage.name in conf.get().rates:
                text = _("Rate limit %(name)s has reached its cap.") % {"name": _name(usage.name)}
                message = f"{text} {describe_spent_cap(cap, metrics.now)}"
                link = Link(_("View usage"), "overview_cap", (usage.name,))
                yield Problem(f"cap:{usage.name}", "warning", message, (link,))


def _schedules(metrics: Metrics) -> Iterator[Problem]:
    for schedule in metrics.schedules:
        if not schedule.paused and (found := _classify_schedule(schedule, metrics)):
            level, text = found
            at = metrics.missed_runs.get(schedule.name) or schedule.last_slot
            message = text % {
                "name": _name(schedule.name),
                "kind": _name(schedule.kind),
                "at": f"{at.astimezone(UTC):%Y-%m-%d %H:%M}" if at else "",
            }
            link = Link(_("View schedule"), "cron_change", (schedule.name,), permission="view_cron")
            yield Problem(f"schedule:{schedule.name}", level, message, (link,))


def _classify_schedule(schedule: Schedule, metrics: Metrics) -> tuple[Level, str] | None:
    if schedule.problem is not None:  # The reason is left out, because it can quote the job's input.
        return "error", _("Schedule %(name)s cannot run because it is invalid.")
    if schedule.last_slot is not None and schedule.last_slot > metrics.now + MAX_CLOCK_SKEW:
        return "error", _("Schedule %(name)s will not run until %(at)s UTC, because a clock was set ahead.")
    if (missed := metrics.missed_runs.get(schedule.name)) is not None:
        is_skipped = (
            schedule.catch_up == "none"
            or schedule.last_slot is None
            or metrics.now - missed > MAX_AGE
            or schedule.scheduler is not None  # Another framework may skip a run on purpose.
        )
        if not (is_skipped and _has_workers(metrics, "working")):
            return "error", _(
                "Schedule %(name)s missed its run at %(at)s UTC. Check that a worker is running."
            )
        if metrics.now - missed < SKIPPED_RUN_AGE:
            return "warning", _("Schedule %(name)s did not run at %(at)s UTC.")
    if not (schedule.is_registered or schedule.is_external):
        return "warning", _(
            "Schedule %(name)s enqueues %(kind)s, which is not registered in this project. Check that "
            "another worker can run it."
        )
    return None


def _storage(metrics: Metrics) -> Iterator[Problem]:
    stats: dict[str, Any] = dict(metrics.storage)
    yield from _journal(stats) if "generation" in stats else _postgres(stats)


def _postgres(stats: dict[str, Any]) -> Iterator[Problem]:
    age_s = stats["transaction_s"]
    if age_s is not None and age_s > OLD_TRANSACTION_S:
        text = _(
            "A transaction from %(application)s has been open for %(duration)s, so dead rows are "
            "accumulating and slowing down claims. To end it, run SELECT pg_terminate_backend(%(pid)s)."
        )
        message = text % {
            "application": _name(stats["transaction_application"] or "") or _("an unnamed client"),
            "duration": format_seconds(age_s),
            "pid": stats["transaction_pid"],
        }
        yield Problem("long-transaction", "warning", message)
    if stats["dead_rows"] and stats["dead_rows"] > max(MAX_DEAD_ROWS, MAX_DEAD_ROW_RATIO * stats["rows"]):
        yield Problem("dead-rows", "warning", _describe_dead_rows(stats))


def _describe_dead_rows(stats: dict[str, Any]) -> str:
    count = format_number(stats["dead_rows"])
    if not stats["snapshot_age"]:
        text = _(
            "The belay_jobs table has %(count)s dead rows, which slow down claims. Run VACUUM belay_jobs to "
            "remove them."
        )
        return text % {"count": count}
    text = _(
        "The belay_jobs table has %(count)s dead rows, which slow down claims. Vacuum cannot remove those that are "
        "newer than the oldest snapshot. Its holder is %(holder)s. If vacuum leaves too many, release the snapshot."
    )
    return f"{text % {'count': count, 'holder': describe_snapshot(stats)}} {describe_release(stats)}"


def _is_low_on_space(stats: Mapping[str, Any]) -> bool:
    """Return whether the journal's disk is nearly full. PostgreSQL doesn't report its free space."""
    return bool(stats.get("room_bytes", LOW_SPACE_BYTES) < LOW_SPACE_BYTES)


def _journal(stats: dict[str, Any]) -> Iterator[Problem]:
    if count := stats.get("restored_jobs"):
        text = _(
            "Jobs that are newer than the restored database are frozen (%(count)s affected). Run belay_journal "
            "adopt with --discard-jobs to cancel them, or with --keep-jobs to run them."
        )
        yield Problem("restored-database", "error", text % {"count": format_number(count)})
    if count := stats.get("rejected_writes"):
        text = _("The journal rejected committed writes (%(count)s affected). Run belay_journal rejected.")
        yield Problem("rejected-writes", "warning", text % {"count": format_number(count)})
    if _is_low_on_space(stats):
        text = _("The journal will reject writes after another %(size)s. Free up disk space.")
        yield Problem("disk-space", "error", text % {"size": filesizeformat(stats["room_bytes"])})
    for option, usage in stats["budgets"].items():
        if usage["used"] >= HIGH_BUDGET_SHARE * usage["limit"]:
            text = _(
                "The journal uses %(used)s of the %(limit)s that %(option)s allows, and rejects new jobs at "
                "that limit."
            )
            sizes = {name: filesizeformat(size) for name, size in usage.items()}
            yield Problem(option, "error", text % {"option": option, **sizes})
    if stats["index_lag_s"] is None:
        text = _("The journal index is not being updated, so the admin may show outdated data.")
        yield Problem("index", "warning", text)
    elif stats["index_lag_s"] > INDEX_LAG_S:
        text = _("The admin is %(duration)s behind the journal because the journal owner is busy.")
        yield Problem("index", "warning", text % {"duration": format_seconds(stats["index_lag_s"])})
    if (stats["last_write_s"] or 0) > SLOW_WRITE_S:
        text = _("The last journal write took %(duration)s. The disk may be slow.")
        yield Problem("slow-disk", "warning", text % {"duration": format_seconds(stats["last_write_s"])})
