"""Map Celery's queues, priorities and retry limits to the options of a job."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any

from celery import Celery
from celery.utils import sysinfo

from django_belay import conf
from django_belay.conf._celery import CelerySettings

MIN_ATTEMPTS = 20
#: The attempts that retries leave unused, so that a later attempt can report a crash to Celery.
SPARE_ATTEMPTS = 1


def get_settings() -> CelerySettings:
    return conf.get_for_checks().celery or CelerySettings(app="")


def is_bridged(name: str, queue: str) -> bool:
    """Return whether a task that is sent to a queue becomes a job instead of going to the broker."""
    settings = get_settings()
    return (
        not settings.is_partial
        or any(fnmatchcase(name, pattern) for pattern in settings.tasks)
        or any(fnmatchcase(queue, pattern) for pattern in settings.queues)
    )


def find_queue(app: Celery, options: Mapping[str, Any]) -> str:
    """Return the name of the queue that routed ``apply_async()`` options select."""
    queue = options.get("queue") or app.conf.task_default_queue
    if routing_key := options.get("routing_key"):
        exchange = _name(options.get("exchange"))
        for other in [queue, *app.amqp.queues.values()]:
            if getattr(other, "routing_key", None) == routing_key and exchange in ("", _name(other.exchange)):
                return _name(other)
    return _name(queue)


def _name(entity: Any) -> str:
    return str(getattr(entity, "name", entity) or "")


def job_options(app: Celery, name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a task's job, given its routed ``apply_async()`` options."""
    priority = int(options.get("priority") or 0)
    max_retries = getattr(app.tasks.get(name), "max_retries", None) or 0
    return {
        "queue": find_queue(app, options),
        "priority": -priority if priority and _is_high_priority_first(app) else priority,
        "max_attempts": max(MIN_ATTEMPTS, int(min(max_retries, 10_000)) + 1 + SPARE_ATTEMPTS),
    }


def schedule_options(
    app: Celery, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the options of the job that calls ``apply_async()`` with these arguments."""
    routed = _route(app, name, args, kwargs, options)
    if not is_bridged(name, routed["queue"]):
        routed["queue"] = "default"  # The job only sends the task to the broker.
    return routed


def _route(
    app: Celery, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> dict[str, Any]:
    task = app.tasks.get(name)
    defaults = {key: getattr(task, key, None) for key in ("queue", "exchange", "routing_key", "priority")}
    merged = {key: value for key, value in {**defaults, **options}.items() if value is not None}
    return job_options(app, name, app.amqp.router.route(merged, name, args, kwargs, task))


def find_default_queue(app: Celery, name: str) -> str:
    """Return the queue of a task that is called without options."""
    with suppress(Exception):  # A router may depend on the task's arguments.
        return str(_route(app, name, (), {}, {})["queue"])
    return str(app.conf.task_default_queue)


def get_concurrency(app: Celery) -> int:
    """Return the number of tasks that ``celery worker`` would run at once."""
    configured = str(app.conf.worker_concurrency or "")
    if hasattr(sysinfo, "cpu_budget") and sysinfo.is_auto_concurrency(configured):  # Celery 5.7
        is_prefork = app.conf.worker_pool not in ("eventlet", "gevent", "solo", "threads")
        return int(sysinfo.cpu_budget(use_cgroup_quota=is_prefork).count)
    return int(configured) if configured.isdecimal() else os.cpu_count() or 1


def _is_high_priority_first(app: Celery) -> bool:
    if (configured := get_settings().high_priority_first) is not None:
        return configured
    return "amqp" in str(app.conf.broker_write_url or "").partition("://")[0]
