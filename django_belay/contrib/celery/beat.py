"""Describe the entries of a Celery app's scheduler as schedules, for the admin, commands and checks."""

import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import Celery
from celery.beat import ScheduleEntry
from celery.schedules import crontab, maybe_schedule
from django.apps import apps
from kombu.utils import json as kombu_json

from django_belay import conf
from django_belay._api.cron_job import HostedSchedule, build_job
from django_belay.contract.validation import check_name
from django_belay.contrib.celery import _compat
from django_belay.contrib.celery.beat_timing import describe_timing, find_timing
from django_belay.contrib.celery.routing import get_settings, schedule_options
from django_belay.exceptions import BelayError, InvalidCron
from django_belay.registry import registry

CLEANUP = "celery.backend_cleanup"


def find_scheduler(app: Celery) -> type | None:
    """Return the project's scheduler class, or ``None`` if it uses Celery's or the class cannot be imported."""
    with suppress(Exception):  # The checks report it.
        return _compat.import_scheduler(app)
    return None


def runs_periodic_tasks(app: Celery) -> bool:
    """Return whether the project's scheduler runs django-celery-beat's rows."""
    model = getattr(find_scheduler(app), "Model", None)
    return apps.is_installed("django_celery_beat") and hasattr(model, "_meta")


def get_entries(app: Celery) -> dict[str, Any]:
    """Return ``beat_schedule``, with the entry that Celery adds to delete old results."""
    registry.load()
    app.finalize()  # Handlers of on_after_finalize can add entries.
    entries = dict(app.conf.beat_schedule or {})
    with suppress(Exception):  # Tasks report a result backend that cannot be loaded.
        if app.conf.result_expires and not app.backend.supports_autoexpire:
            cleanup = {"task": CLEANUP, "schedule": crontab(0, 4), "options": {"expires": 12 * 3600}}
            entries.setdefault(CLEANUP, cleanup)
    return entries


def to_entry_fields(name: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of ``ScheduleEntry``, also for an entry written for django-celery-beat."""
    fields = {key: value for key, value in entry.items() if key not in ("enabled", "description")}
    return {**fields, "name": name, "options": _read_options(entry)}


def get_schedules(app: Celery, names: Collection[str] | None) -> dict[str, HostedSchedule]:
    """Return all or the named entries of ``beat_schedule``, except those that are too malformed to describe."""
    rows, entries = {}, get_entries(app)
    for name in entries if names is None else filter(entries.__contains__, names):
        with suppress(Exception):  # The checks report it.
            rows[name] = build_schedule(app, name, entries[name])
    return rows


def find_problems(app: Celery) -> Iterator[str]:
    """Describe each entry of ``beat_schedule`` that does not run."""
    scheduler = find_scheduler(app)
    for name, entry in get_entries(app).items():
        label = f"The beat_schedule entry {name!r:.120}"
        if name in conf.get().crons:
            yield f'{label} is overridden by the entry of the same name in BELAY["CRONS"].'
            continue
        try:
            if scheduler is None:  # Other schedulers accept other keys.
                ScheduleEntry(**to_entry_fields(name, entry), app=app)
            problem = build_schedule(app, name, entry).problem
        except Exception as error:
            problem = describe_error(error)
        if problem:
            yield f"{label} does not run. {problem}"


def build_schedule(app: Celery, name: str, entry: Mapping[str, Any]) -> HostedSchedule:
    """Describe an entry in the format of ``beat_schedule``. Raise an exception if it is malformed."""
    check_name("Its name", name, InvalidCron)
    if missing := {"task", "schedule"} - entry.keys():
        raise InvalidCron(f"It has no {' or '.join(sorted(missing))}.")
    schedule = maybe_schedule(entry["schedule"], entry.get("relative", False), app=app)
    timing = find_timing(schedule)
    expression, timezone = timing or (describe_timing(schedule), None)
    row = HostedSchedule(
        name=name,
        expression=expression,
        kind=str(entry["task"]),
        input=None,
        opts={},
        paused=not entry.get("enabled", True),
        timezone=timezone,
        scheduler="Celery",
        has_expression=timing is not None,
        next_run=None if timing else estimate_next_run(schedule, None),
        problem=find_task_problem(app, entry["task"]),
    )
    # Without an input, as for arguments that are computed at each run, the schedule cannot be run by hand.
    with suppress(Exception):
        input, options = encode_call(app, entry)
        build_job(complete := replace(row, input=input, opts=options), conf.clock().now())
        return complete
    return row


def estimate_next_run(schedule: Any, last_run_at: datetime | None) -> datetime | None:
    """Return when one of Celery's schedules is next due. A project's own class is not asked."""
    with suppress(Exception):  # A crontab may match no date, for example.
        if type(schedule).__module__.partition(".")[0] in ("celery", "django_celery_beat"):
            remaining: timedelta = schedule.remaining_estimate(last_run_at or schedule.now())
            return (datetime.now(UTC) + max(remaining, timedelta(0))).replace(microsecond=0)
    return None


def find_task_problem(app: Celery, task: object) -> str | None:
    """Return why an entry's task is not sent. During a partial move, a Celery worker may define it."""
    is_known = isinstance(task, str) and (task in app.tasks or get_settings().is_partial)
    return None if is_known else f"The task {task!r} is not registered."


def encode_call(app: Celery, entry: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the input and the options of the job that calls an entry's task."""
    task = entry["task"]
    if not isinstance(task, str) or task not in app.tasks or task not in registry:
        raise InvalidCron(f"The task {task!r} is not registered.")
    args, kwargs = list(entry.get("args") or ()), dict(entry.get("kwargs") or {})
    options = _read_options(entry)
    parts = {"args": args, "kwargs": kwargs, "options": options}
    try:
        input = json.loads(kombu_json.dumps({key: part for key, part in parts.items() if part}))
    except (TypeError, ValueError) as error:
        raise InvalidCron(f"Its arguments or options cannot be stored as JSON: {error}.") from error
    return input, schedule_options(app, task, args, kwargs, options)


def describe_error(error: Exception) -> str:
    """Return the reason why an entry cannot run."""
    return str(error) if isinstance(error, BelayError) else f"{type(error).__name__}: {error}"


def _read_options(entry: Mapping[str, Any]) -> dict[str, Any]:
    options = dict(entry.get("options") or {})
    if (seconds := options.pop("expire_seconds", None)) is not None:  # django-celery-beat's name for it.
        options.setdefault("expires", seconds)
    return options
