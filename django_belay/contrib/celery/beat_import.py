"""Import django-celery-beat's periodic tasks as stored schedules."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta

from celery import Celery
from celery.schedules import crontab, maybe_schedule
from django.conf import settings
from django_celery_beat.models import PeriodicTask

from django_belay import Unique, client, conf, schedules
from django_belay._api.cron_job import to_pause_row
from django_belay.conf import tenants
from django_belay.contrib.celery.beat import CLEANUP, describe_error, encode_call, get_schedules
from django_belay.contrib.celery.beat_rows import (
    get_clocked_time,
    get_import_key,
    read_call,
    read_tasks,
    to_aware,
)
from django_belay.contrib.celery.beat_timing import convert_timing
from django_belay.db import storage_for_client
from django_belay.exceptions import InvalidCron, StorageError
from django_belay.registry import Shared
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
    for task in read_tasks():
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
        entry = get_schedules(app, [task.name]).get(task.name)
        if task.enabled or entry is None or entry.paused or existing is None or existing.updated_at:
            return ["skip", "Beat copied it from the Celery settings, which workers read directly."]
        if apply:
            storage_for_client().storage.put_cron(to_pause_row(entry, paused=True), now=conf.clock().now())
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
    expression, zone = convert_timing(maybe_schedule(_read_timing(task), app=app))
    input, options = encode_call(app, read_call(task))
    paused, schema = starts_later or not task.enabled, tenants.get_current_schema()
    if existing is not None and (existing.updated_at or existing.scheduler is None):
        # Never overwrite a schedule: it may have been edited or paused since it was imported.
        ours = (expression, zone or "UTC", task.task, input, paused)
        theirs = (existing.expression, existing.timezone, existing.kind, existing.input, existing.paused)
        if ours == theirs and existing.schema in (None, schema):
            return ["skip", "It is already imported."]
        return ["skip", "A different schedule has this name. Delete that schedule to import this task."]
    put = schedules.put if apply else schedules.check
    put(
        task.name,
        expression,
        task.task,
        input,
        timezone=zone or "UTC",
        schema=schema,
        paused=paused,
        **options,
    )
    details = [f"{task.task} at '{expression}'{f' ({zone})' if zone else ''}{', paused' if paused else ''}."]
    if starts_later:
        details.append(f"start_time is not imported. Resume the schedule at {task.start_time}.")
    if task.expires is not None:
        details.append(f"expires does not end the schedule. Its tasks are revoked after {task.expires}.")
    if (queue := options["queue"]) not in conf.served_queues(conf.get()):
        details.append(f'Add the queue {queue!r} to BELAY["QUEUES"], or run a worker with --queue {queue}.')
    if task.description:
        details.append("description is not imported.")
    return ["import", *details]


def _enqueue_clocked(app: Celery, task: PeriodicTask, *, apply: bool) -> list[str]:
    run_at = get_clocked_time(task)
    if not task.enabled:
        return ["skip", "It is a clocked task that has run or is disabled."]
    if not _is_future(run_at):
        # An earlier import's job may have run and been pruned, which releases its unique key.
        return ["skip", f"Its time, {run_at}, has passed. If it has not run, call the task yourself."]
    input, options = encode_call(app, read_call(task))
    if apply:
        unique = Unique(Shared(get_import_key(task), across="schemas"), scope="always")
        job = client.enqueue_job(task.task, input, run_after=run_at, unique=unique, **options)
        if job.duplicate:
            return ["skip", f"It is already enqueued as job {job.id}."]
    return ["enqueue", f"{task.task} once at {run_at}{'' if apply else ', unless it is already enqueued'}."]


def _read_timing(task: PeriodicTask) -> timedelta | crontab:
    if task.interval is not None:
        return timedelta(**{task.interval.period: task.interval.every})
    if (row := task.crontab) is None:
        raise InvalidCron("It has no schedule.")
    schedule = crontab(row.minute, row.hour, row.day_of_week, row.day_of_month, row.month_of_year)
    if getattr(settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True):
        schedule.tz = row.timezone
    return schedule


def _is_future(timestamp: datetime) -> bool:
    return to_aware(timestamp) > conf.clock().now()
