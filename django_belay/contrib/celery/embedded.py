"""Hand tasks to the worker that Celery's ``start_worker()`` and pytest fixtures embed in a test."""

from collections.abc import Callable
from functools import partial
from typing import Any

from celery import Celery
from celery.contrib.testing.worker import test_worker_starting, test_worker_stopped

from django_belay.contrib.celery import _compat
from django_belay.contrib.celery.sender import SenderMixin

#: For each running test worker, the broker URLs to restore when it stops.
_replaced_urls: list[tuple[str | None, str | None]] = []


class EmbeddedWorkerSender(SenderMixin):
    """Sends to the broker while a test worker runs, because its thread cannot see a test's uncommitted jobs."""

    def _send(self, send: Callable[..., Any], *args: Any, **options: Any) -> Any:
        return send(*args, **options) if _replaced_urls else super()._send(send, *args, **options)


def install(app: Celery) -> None:
    _compat.extend_component(app, "amqp", EmbeddedWorkerSender)
    test_worker_starting.connect(partial(_on_starting, app), weak=False)
    test_worker_stopped.connect(partial(_on_stopped, app), weak=False)


def _on_starting(app: Celery, sender: Celery, **_: Any) -> None:
    _replaced_urls.append((app.conf.get("broker_read_url"), app.conf.get("broker_write_url")))
    # The project's broker may be gone. Celery's fixtures have an app and a broker of their own.
    url = "memory://" if sender == app else sender.conf.broker_read_url
    _compat.set_broker(app, url, url)


def _on_stopped(app: Celery, **_: Any) -> None:
    _compat.set_broker(app, *_replaced_urls.pop())
