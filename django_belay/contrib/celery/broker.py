"""Handle the ways to a broker that bypass the app's sender: Kombu connections and other Celery apps.

Connections still reach the broker, because a project may have exchanges of its own there.
"""

from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from functools import cache, partial
from typing import Any

from celery import Celery
from django.utils.functional import SimpleLazyObject
from kombu.exceptions import ChannelError
from kombu.transport.virtual.base import queue_declare_ok_t

from django_belay._compat.django import is_test_run
from django_belay.contrib.celery import _compat, recorded_sends
from django_belay.contrib.celery.control import purge_tasks
from django_belay.contrib.celery.current import call_in_reach
from django_belay.contrib.celery.inspection import find_due_tasks
from django_belay.contrib.celery.routing import get_settings, is_bridged
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

OTHER_APP_HINT = (
    'Use the app in BELAY["CELERY"]["APP"] instead. '
    'If Celery workers run its tasks, add its name to BELAY["CELERY"]["BROKER_APPS"].'
)


def install(app: Celery) -> None:
    def report_other_app(sender: Celery, name: str) -> None:
        if _is_unlisted(sender, app):
            _report(f"The Celery app {_get_name(sender)!r}", name, OTHER_APP_HINT)

    recorded_sends.observers.append(report_other_app)
    _compat.extend_channels(app, partial(_extend_channel, app))


def find_other_apps(app: Celery) -> Iterator[str]:
    """Yield the names of the apps that send to a broker although the settings do not say so."""
    return (_get_name(other) for other in _compat.get_project_apps() if _is_unlisted(other, app))


def _is_unlisted(other: Celery, app: Celery) -> bool:
    return other != app and not any(
        fnmatchcase(_get_name(other), name) for name in get_settings().broker_apps
    )


def _get_name(app: Celery) -> str:
    return str(app.main or "__main__")


@cache
def _report(sender: str, name: str, hint: str) -> None:
    if not is_test_run():  # Celery's test worker has an app and a broker of its own.
        logger.warning("%s is sending the task %s to a broker, so it is not a job. %s", sender, name, hint)


def _extend_channel(app: Celery, channel: Any) -> Any:
    channel.queue_declare = partial(_declare, app, channel.queue_declare)
    channel.queue_purge = partial(_purge, app, channel.queue_purge)
    channel.prepare_message = partial(_prepare, channel.prepare_message)
    return channel


def _declare(
    app: Celery,
    declare: Callable[..., Any],
    queue: str = "",
    passive: bool = False,
    *args: Any,
    **kwargs: Any,
) -> Any:
    count_jobs = partial(call_in_reach, lambda: find_due_tasks(app, queue).count())
    try:
        status = declare(queue, passive, *args, **kwargs)
    except ChannelError:  # The broker may not have the queue. Redis has none that is empty.
        if passive and (count := count_jobs()):
            return queue_declare_ok_t(queue, count, 0)
        raise

    def add_jobs() -> Any:
        return status._replace(message_count=status.message_count + count_jobs())

    if not queue or status is None:
        return status
    # Kombu's own declarations pass nowait and ignore the count. They must not depend on the database.
    return SimpleLazyObject(add_jobs) if "nowait" in kwargs and not passive else add_jobs()


def _purge(app: Celery, purge: Callable[..., Any], queue: str = "", *args: Any, **kwargs: Any) -> int:
    count = purge_tasks(app, queue)
    try:
        return count + (purge(queue, *args, **kwargs) or 0)
    except ChannelError:  # The broker may not have the queue.
        if not count:
            raise
        return count


def _prepare(prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    message = prepare(*args, **kwargs)
    headers = message["headers"] if isinstance(message, dict) else message.headers
    if (name := (headers or {}).get("task")) and is_bridged(str(name), ""):
        _report("A Kombu producer", str(name), "Use app.send_task() instead.")
    return message
