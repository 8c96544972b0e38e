"""Enqueue Celery's messages as jobs."""

import os
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from celery import Celery, Task

from django_belay import conf
from django_belay._api import enqueue
from django_belay._api.options import OF_THE_ROW, merge_options
from django_belay.contract.error_entry import TEXT_BYTES
from django_belay.contract.job import NewJob
from django_belay.contrib.celery import _compat, unique_key
from django_belay.contrib.celery.current import (
    call_with_usable_connection,
    current_task_run,
    get_callers_transaction,
    scheduled_enqueue,
    with_storage,
)
from django_belay.contrib.celery.message import Message
from django_belay.contrib.celery.results import ResultBackend
from django_belay.contrib.celery.routing import find_queue, is_bridged, job_options
from django_belay.contrib.celery.tags import add_later_tags, find_given_tags
from django_belay.db import CallersTransaction, after_insert_hooks, storage_for_client
from django_belay.db.transactions import call_in_thread
from django_belay.deferred import JoiningDeferred
from django_belay.engine.contexts.sync_context import get_job_run
from django_belay.engine.run import expect_result
from django_belay.exceptions import ConfigurationError, PayloadTooLarge
from django_belay.records.reserved import TAGS_KEY
from django_belay.records.tags import get_tags, inherit_tags
from django_belay.registry import JobOptions
from django_belay.storage.base import Inserted
from django_belay.utils.log import get_logger
from django_belay.utils.masking import clean_text

logger = get_logger("django_belay.client")

#: The packages whose tasks take a lock when they are sent, and release it only when they run.
LOCK_PACKAGES = ("celery_once", "celery_singleton")
#: How long the caller waits for an insert on another connection, which then continues in the background.
SEPARATE_INSERT_WAIT_S = 2.0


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

    def publish(self, body: Any, *, exchange: object, routing_key: object, **arguments: Any) -> None:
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
            if len(message.body) > conf.get().max_input_bytes:
                message = message.compress()
            run.next_message = (message, options)  # A retry is another attempt of the same job.
            return
        if (
            run
            and not message.headers.get("ignore_result")
            and not isinstance(self._app.backend, ResultBackend)
        ):
            expect_result()  # Another result backend would not report a wait.
        job = self._build_job(message, options)
        if conf.get().tags:
            self._inherit_tags(job, {"task": message.name, "args": body[0], **body[2]})
        if (enqueue_for_entry := scheduled_enqueue.get()) is not None:
            enqueue_for_entry(job)
        else:
            _enqueue(job, survives_rollback=_survives_rollback(self._app.tasks.get(message.name)))

    def _build_job(self, message: Message, options: dict[str, Any]) -> NewJob:
        # The worker reads only the message. "args" and "kwargs" are for the admin.
        value = {
            "args": clean_text(str(message.headers.get("argsrepr")), max_bytes=TEXT_BYTES),
            "kwargs": clean_text(str(message.headers.get("kwargsrepr")), max_bytes=TEXT_BYTES),
            "message": message.to_json(),
        }
        if (run := current_task_run.get()) is not None:
            value["sent_by"] = [run.context.id, run.retries]
        validated = _validate_options(message.name, **options, run_after=message.get_time("eta", self._app))
        # The value has no container of the caller's, so it needs no copy.
        build = partial(
            enqueue.build_foreign_job, message.name, options=validated, now=conf.clock().now(), copy=False
        )
        try:
            job = build(value)
        except PayloadTooLarge:
            job = build({**value, "message": message.compress().to_json()})
        job.unique_key, job.unique_mode = unique_key(message.task_id), "always"
        return job

    def _inherit_tags(self, job: NewJob, request: dict[str, Any]) -> None:
        run, task = current_task_run.get(), self._app.current_worker_task
        if run is not None and task:
            sender, tags = vars(task.request), get_tags(run.context.job.meta)
            given = with_storage(lambda storage: find_given_tags(storage, job.kind, sender, tags))
            if given is not None:
                job.meta = inherit_tags(job.meta, {TAGS_KEY: given})
        job.meta = {**job.meta, TAGS_KEY: add_later_tags(get_tags(job.meta), request, job.meta)}


@lru_cache(maxsize=256)
def _validate_options(name: str, **options: Any) -> JobOptions:
    return merge_options(JobOptions(), options, where=name, allowed=OF_THE_ROW)


def _survives_rollback(task: Task | None) -> bool:
    is_locked = any(base.__module__.partition(".")[0] in LOCK_PACKAGES for base in type(task).__mro__)
    return bool(getattr(task, "survives_rollback", is_locked))


def _enqueue(job: NewJob, *, survives_rollback: bool) -> None:
    """Insert a job in the caller's transaction, or by itself if that has failed."""
    caller = get_callers_transaction()
    connection = caller.connection
    if caller.has_failed():
        if caller.count_test_blocks():  # A job that another connection commits would outlive the test.
            _insert_after_rollback(job, caller)
        else:
            _insert_separately(job)
        return
    call_with_usable_connection(partial(_insert, job))
    # Django reports nothing about a manual transaction, and run_inline() has already run the task.
    is_watchable = connection.in_atomic_block and connection.commit_on_exit and not after_insert_hooks
    if survives_rollback and is_watchable and caller.is_in_callers_transaction():
        _insert_after_rollback(job, caller)


def _insert_after_rollback(job: NewJob, caller: CallersTransaction) -> None:
    """Insert a job if the current block is rolled back.

    Django has no hook for that, but it discards the block's commit callbacks, which a finalizer notices.
    """
    test_blocks, owner = caller.count_test_blocks(), (os.getpid(), threading.get_ident())

    def insert() -> None:
        if not test_blocks and os.getpid() == owner[0]:
            try:  # A commit whose response was lost looks like a rollback, but the job exists.
                _insert_separately(job, may_exist=True)
            except Exception:  # Python would only print an exception from a finalizer.
                logger.exception("Could not send the task %s.", job.kind)
        elif (os.getpid(), threading.get_ident()) == owner and caller.count_test_blocks() == test_blocks:
            _insert(job)  # The test is still running.

    callback = JoiningDeferred.until_commit(
        lambda: finalizer.detach(), using=caller.alias, description=f"sending {job.kind}"
    )
    finalizer: Any = weakref.finalize(callback, insert)
    finalizer.atexit = False


def _insert_separately(job: NewJob, *, may_exist: bool = False) -> None:
    """Insert a job on another connection. A pooler may have none until the caller's transaction ends."""

    def log_error(done: Future[None]) -> None:
        if (error := done.exception()) is not None:
            logger.error("Could not send the task %s.", job.kind, exc_info=error)

    future = call_in_thread(partial(_insert, job, may_exist=may_exist))
    if wait([future], SEPARATE_INSERT_WAIT_S).done:
        future.result()
    else:
        future.add_done_callback(log_error)


def _insert(job: NewJob, *, may_exist: bool = False) -> None:
    """Insert a job. As in Celery, a task ID can be used again, but a rerun does not repeat its callbacks."""
    now, run = conf.clock().now(), current_task_run.get()

    def after_insert(results: Sequence[Inserted]) -> None:
        enqueue.send_job_enqueued([job], results)
        if may_exist or not results[0].duplicate:
            return
        if run is not None and not get_job_run(run.context).run.is_first:
            holder = storage_for_client().storage.get_job(results[0].job_id)
            if holder.input.get("sent_by") == job.input["sent_by"]:
                return
        enqueue.insert_rows([replace(job, unique_key=None, unique_mode=None)], now)

    # The journal's outbox may deliver the job when this process is gone.
    enqueue.insert_rows([job], now, then=after_insert, is_key_optional=run is None and not may_exist)
