"""Read django-celery-beat's periodic tasks. Import this module only if that app is installed."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from celery import Celery
from django.db import router, transaction
from django.utils import timezone
from django_celery_beat.models import PeriodicTask
from kombu.utils.json import loads

from django_belay import conf
from django_belay._api.cron_job import HostedSchedule, is_pause
from django_belay.contrib.celery import beat
from django_belay.engine.telemetry import cron_log
from django_belay.exceptions import InvalidCron
from django_belay.registry import registry
from django_belay.storage.base import CronRow, Storage


def read_tasks(names: Collection[str] | None = None) -> list[PeriodicTask]:
    tasks = PeriodicTask.objects.select_related("interval", "crontab", "clocked", "solar").order_by("name")
    with transaction.atomic(router.db_for_read(PeriodicTask)):  # An error must not fail the caller's.
        return list(tasks if names is None else tasks.filter(name__in=names))


def add_schedules(app: Celery, schedules: dict[str, HostedSchedule], names: Collection[str] | None) -> None:
    """Add the rows to the entries of ``beat_schedule``. The scheduler keeps a row for each of those too."""
    for task in read_tasks(names):
        if task.name in schedules:
            schedules[task.name] = replace(schedules[task.name], paused=not task.enabled)
        elif task.enabled or not task.one_off:  # Finished one-off tasks accumulate.
            with suppress(Exception):  # The scheduler disables or reports an invalid row.
                schedules[task.name] = _describe(app, task)


def _describe(app: Celery, task: PeriodicTask) -> HostedSchedule:
    entry = {**read_call(task), "schedule": task.schedule, "enabled": task.enabled}
    next_run = beat.estimate_next_run(task.schedule, to_aware(task.last_run_at or task.date_changed))
    if task.start_time is not None and to_aware(task.start_time) > datetime.now(UTC):
        next_run = max(to_aware(task.start_time), next_run) if next_run and task.clocked else None
    # Its interval counts from the last run, and its start and expiry limit it.
    return replace(beat.build_schedule(app, task.name, entry), has_expression=False, next_run=next_run)


def find_problems(app: Celery, stored: Iterable[CronRow]) -> Iterator[str]:
    """Describe the rows that nothing runs, and those whose changes an imported schedule ignores."""
    rows, entries = {row.name: row for row in stored}, beat.get_entries(app)
    is_hosted, queues, ignored = beat.runs_periodic_tasks(app), conf.served_queues(conf.get()), []
    for task in read_tasks():
        row = rows.get(task.name)
        if row is None or is_pause(row):
            is_copy = task.name in entries or task.name == beat.CLEANUP
            is_imported = task.clocked and any(map(_is_imported, rows.values()))
            if task.enabled and not (is_hosted or is_copy or is_imported):
                ignored.append(task.name)
            elif task.enabled and is_hosted and task.queue and task.queue not in queues:
                yield (
                    f"The periodic task {task.name!r:.120} uses the queue {task.queue!r}, which workers do not "
                    'serve by default. Add it to BELAY["QUEUES"], or run a worker with --queue.'
                )
        elif is_hosted or (_is_imported(row) and not task.enabled and not row.paused):
            yield (
                f"The periodic task {task.name!r:.120} has no effect{'' if task.enabled else ' and is disabled'}, "
                "because a stored schedule has its name. Delete that schedule with belay_cron, or the task."
            )
    if ignored:
        yield (
            f"Nothing runs {len(ignored)} of django-celery-beat's periodic tasks, such as {ignored[0]!r:.120}. "
            'Set CELERY_BEAT_SCHEDULER to "django_celery_beat.schedulers:DatabaseScheduler", or move them '
            "out of that app with belay_import_beat."
        )


def was_enqueued_by_import(storage: Storage, task: PeriodicTask, *, is_first_host: bool) -> bool:
    """Return whether an import may have handled a clocked task. The import leaves its row enabled."""
    if task.clocked is None:
        return False
    if storage.find_by_unique_key(get_import_key(task)) is not None:
        return True
    policy = registry.add_retention(conf.get().retention_policy)
    kept_for, run_at = policy.get_period("succeeded", task.task), get_clocked_time(task)
    if kept_for is None or not to_aware(task.date_changed) < run_at < datetime.now(UTC) - kept_for:
        return False
    if not (is_first_host or any(map(_is_imported, storage.list_crons()))):
        return False
    cron_log.warning(
        "Skipping the periodic task %r, which was due at %s. An imported job may have run and been pruned.",
        task.name,
        run_at,
    )
    return True


def _is_imported(row: CronRow) -> bool:
    match row.input:
        case {"options": {"headers": {"periodic_task_name": row.name}}}:
            return not is_pause(row)
    return False


def get_import_key(task: PeriodicTask) -> str:
    """Return the unique key of the job that an import enqueues for a clocked task."""
    return f"celery-beat:{task.pk}:{get_clocked_time(task).timestamp()}"


def get_clocked_time(task: PeriodicTask) -> datetime:
    return max(to_aware(time) for time in (task.clocked.clocked_time, task.start_time) if time is not None)


def read_call(task: PeriodicTask) -> dict[str, Any]:
    """Return the task, arguments and options that django-celery-beat's scheduler sends."""
    options = {name: getattr(task, name) for name in ("queue", "exchange", "routing_key", "priority")}
    options["expires"] = to_aware(task.expires) if task.expires else task.expire_seconds or None
    options["headers"] = {**_read_json(task, "headers", dict), "periodic_task_name": task.name}
    return {
        "task": task.task,
        "args": _read_json(task, "args", list),
        "kwargs": _read_json(task, "kwargs", dict),
        "options": {name: value for name, value in options.items() if value not in (None, "")},
    }


def _read_json(task: PeriodicTask, field: str, expected: type) -> Any:
    try:
        value = loads(getattr(task, field) or "null") or expected()
    except ValueError:
        value = None
    if not isinstance(value, expected):
        raise InvalidCron(f"{field} is not a JSON {'array' if expected is list else 'object'}.")
    return value


def to_aware(timestamp: datetime) -> datetime:
    return timezone.make_aware(timestamp) if timezone.is_naive(timestamp) else timestamp
