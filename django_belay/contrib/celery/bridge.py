"""Connect a Celery app to the job queue, and register its tasks as job kinds."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from dataclasses import replace
from datetime import datetime
from functools import partial
from glob import has_magic
from importlib import import_module
from typing import Any

from celery import Celery, Task, signals
from celery.app.utils import find_app
from celery.utils.time import rate
from django.apps import apps
from django.conf import settings as django_settings
from django.core import checks

from django_belay import conf
from django_belay.conf._celery import CelerySettings
from django_belay.contract.inputs import InputCodec
from django_belay.contract.job import Job
from django_belay.contrib.celery import _compat, beat
from django_belay.contrib.celery.checks import check_bridge
from django_belay.contrib.celery.control import ControlMixin
from django_belay.contrib.celery.limits import RateLimiter
from django_belay.contrib.celery.message import Message
from django_belay.contrib.celery.routing import MIN_ATTEMPTS, find_default_queue, get_concurrency, is_bridged
from django_belay.contrib.celery.runner import CHORD_UNLOCK, TaskRunner, get_time_limits
from django_belay.contrib.celery.sender import SenderMixin
from django_belay.engine.context.sync_context import JobContext
from django_belay.engine.launcher import rss_bytes
from django_belay.exceptions import ConfigurationError, Snooze
from django_belay.registry import JobDefinition, JobOptions, registry

RESULT_BACKEND = "django_belay.contrib.celery.results:ResultBackend"


class Bridge:
    """The project's Celery app, and the state of this process as its worker."""

    def __init__(self, settings: CelerySettings) -> None:
        self.settings = settings
        self.app = _import_app(settings.app)
        self._has_imported = False
        self._import_error: Exception | None = None
        self._registered: set[str] = set()
        self._is_worker = False
        self._finished_tasks = 0
        self._process_lock = threading.Lock()
        self._is_process_initialized = False

    def install(self) -> None:
        """Replace the app's sender, remote control and missing result backend. This imports no tasks."""
        _compat.extend_component(self.app, "amqp", SenderMixin)
        _compat.extend_component(self.app, "control", ControlMixin)
        if not self.settings.is_partial:
            for alias in ("disabled", "rpc"):
                _compat.set_backend_alias(self.app, alias, RESULT_BACKEND)
        if self.settings.beat:
            beat.install(self.app)
        registry.load = self._load
        checks.register(partial(self._check), "belay")  # A bound method cannot be tagged.

    def start_worker(self) -> None:
        """Load the tasks and enable the behavior that only workers have, unlike ``drain()``."""
        self._load()
        if (error := self._import_error) is not None:
            raise ConfigurationError(
                f"Cannot load the Celery tasks: {type(error).__name__}: {error}"
            ) from error
        self._is_worker = True
        _compat.set_up_worker(self.app, _hostname())
        # A thread that holds one of Celery's producers may be waiting for a database connection.
        self.app.conf.broker_pool_limit = None
        # The worker logs each failure itself. Configured handlers still receive Celery's records.
        logging.getLogger("celery.app.trace").addHandler(logging.NullHandler())

    def _check(self, **_: Any) -> list[checks.CheckMessage]:
        self._load()
        return list(check_bridge(self.app, self._import_error))

    def _load(self) -> None:
        """Import the task modules once, and register every task that is not registered yet."""
        if not apps.ready:
            return
        try:
            if not self._has_imported:
                self._has_imported = True
                self._import_tasks()
            for name in self.app.tasks.keys() - self._registered:
                self._registered.add(name)
                self._register(self.app.tasks[name])
        except Exception as error:  # The checks and workers report it. It must not break other commands.
            self._import_error = error

    def _import_tasks(self) -> None:
        _compat.import_task_modules(self.app)
        # Celery's worker runs Django's checks, which import the URLconf and so the tasks that views use.
        urlconf = getattr(django_settings, "ROOT_URLCONF", None)
        if isinstance(urlconf, str) and not os.environ.get("CELERY_SKIP_CHECKS"):
            import_module(urlconf)
        queues = [*self.app.amqp.queues, *(name for name in self.settings.queues if not has_magic(name))]
        for queue in queues:
            self._serve(queue)

    def _serve(self, queue: str, task_name: str = "") -> None:
        if is_bridged(task_name, queue):
            registry.celery_queues[queue] = get_concurrency(self.app)

    def _register(self, task: Task) -> None:
        def run_task(  # type: ignore[no-untyped-def]  # The signature defines the input format.
            ctx, args=(), kwargs=None, options=None, message=None, sent_by=None
        ):
            call = {"args": args, "kwargs": kwargs, "options": options or {}}
            return self._run(task, ctx, Message.from_json(message), call)

        run_task.__module__, run_task.__qualname__ = task.__module__, task.__name__
        run_task.__doc__ = task.__doc__
        queue = find_default_queue(self.app, task.name)
        self._serve(queue, task.name)
        # Task errors are never retried automatically. After a crash, the next attempt decides what to do.
        options = JobOptions(
            queue=queue,
            max_attempts=MIN_ATTEMPTS,
            backoff=(0,),
            isolation="thread" if task.name == CHORD_UNLOCK else self.settings.isolation,
        )
        registry.register(
            JobDefinition(
                kind=task.name,
                function=run_task,
                codec=InputCodec.for_function(run_task),
                options=options,
                on_claim=partial(self._on_claim, task, options, RateLimiter()),
            )
        )

    def _on_claim(
        self, task: Task, options: JobOptions, limiter: RateLimiter, job: Job, now: datetime
    ) -> JobOptions:
        """Apply the task's rate limit, and return the job's options with the time limit of this call."""
        per_second = 0 if self.app.conf.worker_disable_rate_limits else rate(task.rate_limit)
        if (
            self._is_worker
            and per_second
            and (start := limiter.reserve(job.id, per_second=per_second, now=now))
        ):
            raise Snooze(start)
        message = Message.from_json(job.input.get("message"))
        hard, soft = get_time_limits(task, message, job.input.get("options") or {})
        if task.name == CHORD_UNLOCK or not (hard or soft):
            return options
        return replace(options, timeout=hard, isolation="process")  # A thread cannot enforce time limits.

    def _run(self, task: Task, context: JobContext, message: Message | None, call: dict[str, Any]) -> Any:
        if self._is_worker and task.name != CHORD_UNLOCK:
            self._initialize_process()
        try:
            return TaskRunner(task, context, hostname=_hostname(), is_worker=self._is_worker).run(
                message, call
            )
        finally:
            context._run.keeps_process = self._is_within_process_limits()

    def _is_within_process_limits(self) -> bool:
        """Count a finished task, and return whether its process may run another."""
        self._finished_tasks += 1
        max_tasks, max_kib = (
            self.app.conf.worker_max_tasks_per_child,
            self.app.conf.worker_max_memory_per_child,
        )
        if max_tasks and self._finished_tasks >= int(max_tasks):
            return False
        return not max_kib or (rss_bytes(os.getpid()) or 0) <= int(max_kib) * 1024

    def _initialize_process(self) -> None:
        """Send ``worker_process_init`` before the first task of each process."""
        with self._process_lock:
            if not self._is_process_initialized:
                self._is_process_initialized = True
                if threading.current_thread() is threading.main_thread():  # The task has its own process.
                    _compat.forbid_waiting_for_results()
                self.app.loader.init_worker_process()
                signals.worker_process_init.send(sender=None)
                atexit.register(
                    signals.worker_process_shutdown.send, sender=None, pid=os.getpid(), exitcode=0
                )


def _hostname() -> str:
    return f"belay@{conf.get().node_name}"


def _import_app(path: str) -> Celery:
    """Import the app from a dotted path, or from anything that Celery's ``--app`` option accepts."""
    try:
        app = find_app(path)
    except (ImportError, AttributeError) as error:
        raise ConfigurationError(f'BELAY["CELERY"]["APP"]: cannot import {path!r}: {error}') from error
    if not isinstance(app, Celery):
        raise ConfigurationError(f'BELAY["CELERY"]["APP"]: {path!r} is not a Celery app.')
    return app
