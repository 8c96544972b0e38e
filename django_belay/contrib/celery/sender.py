"""Enqueue Celery's messages as jobs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from celery import Celery

from django_belay import conf
from django_belay._api import enqueue
from django_belay._options import OF_THE_ROW, merge_options
from django_belay.contract.error_entry import TEXT_BYTES, clean_text
from django_belay.contract.job import NewJob
from django_belay.contrib.celery import _compat, unique_key
from django_belay.contrib.celery.current import call_outside_event_loop, current_task_run
from django_belay.contrib.celery.message import Message
from django_belay.contrib.celery.routing import find_queue, is_bridged, job_options
from django_belay.db import storage_for_client
from django_belay.engine.context.sync_context import get_attempt
from django_belay.exceptions import ConfigurationError
from django_belay.registry import JobOptions, Unique
from django_belay.storage.base import Inserted


class SenderMixin:
    """A mixin for ``app.amqp`` that gives Celery's sender a producer which enqueues jobs."""

    app: Celery

    def _create_task_sender(self) -> Callable[..., Any]:
        # Celery caches the result as send_task_message. Overriding that property instead would briefly
        # cache Celery's own sender, which another thread could use.
        return partial(self._send, super()._create_task_sender())  # type: ignore[misc]

    def _send(self, send: Callable[..., Any], producer: Any, name: str, message: Any, **options: Any) -> Any:
        if is_bridged(name, find_queue(self.app, options)):
            producer, message = JobProducer(self.app, options), _compat.without_sent_event(message)
        return send(producer, name, message, **options)


class JobProducer:
    """A replacement for Kombu's producer. ``options`` are the routed options of one call."""

    def __init__(self, app: Celery, options: dict[str, Any]) -> None:
        self._app = app
        self._options = options
        self.connection = _compat.get_broker_connection(app)  # Celery reads its error classes.

    def publish(self, body: object, *, exchange: object, routing_key: object, **arguments: Any) -> None:
        if "task" not in arguments["headers"]:
            raise ConfigurationError("The Celery bridge needs task_protocol = 2, which is the default.")
        message = Message.build(body, **arguments)
        options = job_options(self._app, message.name, {**self._options, **message.properties})
        run = current_task_run.get()
        if (
            run is not None
            and (message.task_id, message.name) == (run.task_id, run.context.kind)
            and message.retries > run.retries
            and run.next_message is None  # With throw=False, a task can send several retries.
        ):
            run.next_message = (message, options)  # A retry is another attempt of the same job.
            return
        job = self._build_job(message, options)
        call_outside_event_loop(partial(_insert, job))

    def _build_job(self, message: Message, options: dict[str, Any]) -> NewJob:
        options["run_after"] = message.get_time("eta", self._app)
        options["unique"] = Unique(unique_key(message.task_id), scope="always")
        # The worker reads only the message. "args" and "kwargs" are for the admin.
        value = {
            "args": clean_text(str(message.headers.get("argsrepr")), max_bytes=TEXT_BYTES),
            "kwargs": clean_text(str(message.headers.get("kwargsrepr")), max_bytes=TEXT_BYTES),
            "message": message.to_json(),
        }
        if (run := current_task_run.get()) is not None:
            value["sent_by"] = [run.context.id, run.retries]
        validated = merge_options(JobOptions(), options, where=message.name, allowed=OF_THE_ROW)
        return enqueue.build_foreign_job(message.name, value, validated, conf.clock().now())


def _insert(job: NewJob) -> None:
    """Insert a job. As in Celery, a task ID can be used again, but a rerun does not repeat its callbacks."""
    now, run = conf.clock().now(), current_task_run.get()

    def after_insert(results: Sequence[Inserted]) -> None:
        enqueue.send_job_enqueued([job], results)
        if not results[0].duplicate:
            return
        if run is not None and not get_attempt(run.context).run.is_first:
            holder = storage_for_client().storage.get_job(results[0].job_id)
            if holder.input.get("sent_by") == job.input["sent_by"]:
                return
        enqueue.insert_rows([replace(job, unique_key=None, unique_mode=None)], now)

    enqueue.insert_rows([job], now, then=after_insert)
