"""Import django-celery-beat's periodic tasks as stored schedules."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from celery import Celery
from celery.schedules import crontab
from django.conf import settings
from django.utils import timezone
from django_celery_beat.models import PeriodicTask
from kombu.utils.json import loads

from django_belay import Unique, client, conf, schedules
from django_belay.contrib.celery.beat import CLEANUP, build_schedule, describe_error, encode_call
from django_belay.exceptions import InvalidCron, StorageError
from django_belay.schedules import Schedule


@dataclass(frozen=True, slots=True)
class Result:
    """The action for one periodic task: "import", "enqueue", "pause", "skip" or "fail"."""

    name: str
    action: str
    details: list[str]


def import_tasks(app: Celery, *, apply: bool) -> Iterator[Result]:
    """Yield the result for each periodic task. Nothing is written unless ``apply`` is true."""
    existing = {schedule.name: schedule for schedule in schedules.list()}
    for task in PeriodicTask.objects.select_related("interval", "crontab", "clocked").order_by("name"):
        try:
            action, *details = _import_task(app, task, existing.get(task.name), apply=apply)
        except StorageError:
            raise
        except Exception as error:  # One invalid row must not affect the others.
            action, details = "fail", [describe_error(error)]
        yield Result(task.name, action, details)


def _import_task(app: Celery, task: PeriodicTask, existing: Schedule | None, *, apply: bool) -> list[str]:
    """Return the action, followed by its details."""
    if task.name == CLEANUP or task.name in (app.conf.beat_schedule or {}):
        # Beat overwrites this row at each start, except for its enabled field.
        if task.enabled or existing is None or existing.paused or existing.origin != "settings":
            return ["skip", "Beat copied it from the Celery settings, which workers read directly."]
        if apply:
            schedules.pause(task.name)
        return ["pause", "It is defined in the Celery settings, but disabled in the database."]
    if task.expires is not None and not _is_future(task.expires):
        return ["skip", f"It expired at {task.expires}."]
    if task.one_off and not task.enabled:
        return ["skip", "It is a one-off task that has run or is disabled."]
    if task.solar_id is not None:
        raise InvalidCron("Solar schedules are not supported.")
    if task.clocked is not None:
        return _enqueue_clocked(app, task, apply=apply)
    if task.one_off:
        raise InvalidCron("one_off is supported only with a clocked schedule.")
    return _store(app, task, existing, apply=apply)


def _store(app: Celery, task: PeriodicTask, existing: Schedule | None, *, apply: bool) -> list[str]:
    starts_later = task.start_time is not None and _is_future(task.start_time)
    row = build_schedule(app, task.name, {**_read_call(task), "schedule": _read_timing(task)})
    paused = starts_later or not task.enabled
    if existing is not None:
        # Never overwrite a schedule: it may have been edited or paused since it was imported.
        ours = (row.expression, row.timezone or "UTC", row.kind, row.input, paused)
        if ours == (existing.expression, existing.timezone, existing.kind, existing.input, existing.paused):
            return ["skip", "It is already imported."]
        return ["skip", "A different schedule has this name. Delete that schedule to import this task."]
    put = schedules.put if apply else schedules.check
    put(row.name, row.expression, row.kind, row.input, timezone=row.timezone, paused=paused, **row.opts)
    zone = f" ({row.timezone})" if row.timezone else ""
    details = [f"{row.kind} at '{row.expression}'{zone}{', paused' if paused else ''}."]
    if starts_later:
        details.append(f"start_time is not imported. Resume the schedule at {task.start_time}.")
    if task.expires is not None:
        details.append(f"expires does not end the schedule. Its tasks are revoked after {task.expires}.")
    if (queue := row.opts["queue"]) not in conf.served_queues(conf.get()):
        details.append(f'Add the queue {queue!r} to BELAY["QUEUES"], or run a worker with --queue {queue}.')
    if task.description:
        details.append("description is not imported.")
    return ["import", *details]


def _enqueue_clocked(app: Celery, task: PeriodicTask, *, apply: bool) -> list[str]:
    run_at = _to_aware(task.clocked.clocked_time)
    if task.start_time is not None:
        run_at = max(run_at, _to_aware(task.start_time))
    if not task.enabled:
        return ["skip", "It is a clocked task that has run or is disabled."]
    if not _is_future(run_at):
        # An earlier import's job may have run and been pruned, which releases its unique key.
        return ["skip", f"Its time, {run_at}, has passed. If it has not run, call the task yourself."]
    input, options = encode_call(app, _read_call(task))
    if apply:
        unique = Unique(f"celery-beat:{task.pk}:{run_at.timestamp()}", scope="always")
        job = client.enqueue_job(task.task, input, run_after=run_at, unique=unique, **options)
        if job.duplicate:
            return ["skip", f"It is already enqueued as job {job.id}."]
    return ["enqueue", f"{task.task} once at {run_at}{'' if apply else ', unless it is already enqueued'}."]


def _read_call(task: PeriodicTask) -> dict[str, Any]:
    """Return the task, arguments and options that django-celery-beat's scheduler sends."""
    options = {name: getattr(task, name) for name in ("queue", "exchange", "routing_key", "priority")}
    options["expires"] = _to_aware(task.expires) if task.expires else task.expire_seconds or None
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


def _read_timing(task: PeriodicTask) -> timedelta | crontab:
    if task.interval is not None:
        return timedelta(**{task.interval.period: task.interval.every})
    if (row := task.crontab) is None:
        raise InvalidCron("It has no schedule.")
    schedule = crontab(row.minute, row.hour, row.day_of_week, row.day_of_month, row.month_of_year)
    if getattr(settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True):
        schedule.tz = row.timezone
    return schedule


def _to_aware(timestamp: datetime) -> datetime:
    return timezone.make_aware(timestamp) if timezone.is_naive(timestamp) else timestamp


def _is_future(timestamp: datetime) -> bool:
    return _to_aware(timestamp) > conf.clock().now()
