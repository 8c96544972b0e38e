"""Turn a Celery app's ``beat_schedule`` into schedules that behave like those in ``BELAY["CRONS"]``."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from celery import Celery
from celery.schedules import crontab, maybe_schedule
from kombu.utils import json as kombu_json

from django_belay import conf
from django_belay._api import cron_job
from django_belay.contract.cron import parse_schedule
from django_belay.contract.validation import check_name
from django_belay.contrib.celery.beat_timing import convert_timing
from django_belay.contrib.celery.routing import schedule_options
from django_belay.exceptions import BelayError, InvalidCron
from django_belay.registry import registry
from django_belay.storage.base import CronRow

CLEANUP = "celery.backend_cleanup"

_SCHEDULERS = ("celery.beat.PersistentScheduler", "celery.beat.Scheduler")
# The keys of Celery's entries, and two of django-celery-beat's.
_KEYS = {
    "name", "task", "schedule", "args", "kwargs", "options", "relative", "last_run_at", "total_run_count",
    "enabled", "description",
}  # fmt: skip


def get_schedules(app: Celery) -> dict[str, CronRow]:
    """Return the entries of ``beat_schedule`` that can run, keyed by name."""
    return _read(app)[0]


def find_problems(app: Celery) -> list[str]:
    """Describe each entry that does not run, and each option that has no effect."""
    problems = _read(app)[1]
    scheduler = app.conf.beat_scheduler
    if isinstance(scheduler, type):
        scheduler = f"{scheduler.__module__}.{scheduler.__qualname__}"
    if scheduler and str(scheduler).replace(":", ".") not in _SCHEDULERS:
        problems.append(
            f"beat_scheduler is {scheduler!r}, but only the entries of beat_schedule run: import "
            "django-celery-beat's periodic tasks with 'manage.py belay_import_beat', then remove the setting."
        )
    if app.conf.get("beat_cron_starting_deadline") is not None:
        problems.append(
            "beat_cron_starting_deadline has no effect: the latest missed run is enqueued for up to seven days."
        )
    return problems


def build_schedule(app: Celery, name: str, entry: Mapping[str, Any]) -> CronRow:
    """Convert an entry in the format of ``beat_schedule``. Raise an exception if it cannot run."""
    check_name("Its name", name, InvalidCron)
    if unknown := entry.keys() - _KEYS:
        raise InvalidCron(f"It has unsupported keys: {', '.join(sorted(unknown))}.")
    if missing := {"task", "schedule"} - entry.keys():
        raise InvalidCron(f"It has no {' or '.join(sorted(missing))}.")
    expression, timezone = convert_timing(maybe_schedule(entry["schedule"], app=app))
    parse_schedule(expression, timezone)
    input, options = encode_call(app, entry)
    row = CronRow(
        name=name,
        expression=expression,
        kind=entry["task"],
        input=input,
        opts=options,
        paused=not entry.get("enabled", True),
        timezone=timezone,
    )
    cron_job.build_job(row, conf.clock().now())
    return row


def encode_call(app: Celery, entry: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the input and the options of the job that calls an entry's task."""
    task = entry["task"]
    if not isinstance(task, str) or task not in app.tasks or task not in registry:
        raise InvalidCron(f"The task {task!r} is not registered.")
    args, kwargs = list(entry.get("args") or ()), dict(entry.get("kwargs") or {})
    options = dict(entry.get("options") or {})
    if (seconds := options.pop("expire_seconds", None)) is not None:  # django-celery-beat's name for it.
        options.setdefault("expires", seconds)
    parts = {"args": args, "kwargs": kwargs, "options": options}
    try:
        input = json.loads(kombu_json.dumps({key: part for key, part in parts.items() if part}))
    except (TypeError, ValueError) as error:
        raise InvalidCron(f"Its arguments or options cannot be stored as JSON: {error}.") from error
    return input, schedule_options(app, task, args, kwargs, options)


def describe_error(error: Exception) -> str:
    """Return the reason why an entry cannot run."""
    return str(error) if isinstance(error, BelayError) else f"{type(error).__name__}: {error}"


def _read(app: Celery) -> tuple[dict[str, CronRow], list[str]]:
    registry.load()
    app.finalize()  # Handlers of on_after_finalize can add entries.
    entries = dict(app.conf.beat_schedule or {})
    rows, problems = {}, []
    try:
        if app.conf.result_expires and not app.backend.supports_autoexpire:
            cleanup = {"task": CLEANUP, "schedule": crontab(0, 4), "options": {"expires": 12 * 3600}}
            entries.setdefault(CLEANUP, cleanup)
    except Exception as error:
        problems.append(f"{CLEANUP} does not run, because the result backend cannot be loaded: {error}")
    for name, entry in entries.items():
        label = f"The beat_schedule entry {name!r:.120}"
        if name in conf.get().crons:
            problems.append(f'{label} is overridden by the entry of the same name in BELAY["CRONS"].')
            continue
        try:
            rows[name] = build_schedule(app, name, entry)
        except Exception as error:  # Routers and JSON encoders are project code.
            problems.append(f"{label} does not run. {describe_error(error)}")
        else:
            problems.extend(f"{label} {text}" for text in _find_ignored_options(entry))
    return rows, problems


def _find_ignored_options(entry: Mapping[str, Any]) -> Iterator[str]:
    schedule = entry["schedule"]
    if entry.get("relative") or getattr(schedule, "relative", False):
        yield "runs at multiples of its interval since 1970-01-01 UTC: relative has no effect."
    if getattr(schedule, "nowfun", None) is not None:
        yield "uses the worker's clock and the app's time zone: nowfun has no effect."
