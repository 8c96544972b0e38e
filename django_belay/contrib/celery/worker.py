"""The part of Celery's worker that a worker process, or the process of a task, takes over."""

import atexit
import decimal
import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from celery import Celery, Task, signals
from celery.app.log import TaskFormatter
from celery.utils.time import rate
from django.db import connections

from django_belay import conf
from django_belay._compat.contexts import holds_cache_clients, is_mutable_local
from django_belay.contract.job import JSON, Job
from django_belay.contrib.celery import _compat, output
from django_belay.contrib.celery.canvas import CHORD_UNLOCK
from django_belay.contrib.celery.message import Message
from django_belay.contrib.celery.mismatches import hide_mismatches
from django_belay.contrib.celery.monitor import Monitor
from django_belay.contrib.celery.process_limits import ProcessLimits
from django_belay.contrib.celery.runner import TaskRunner, get_time_limits
from django_belay.engine.contexts.sync_context import JobContext, get_job_run
from django_belay.engine.logs import log_capture
from django_belay.engine.processes.state_guard import guard
from django_belay.exceptions import Snooze
from django_belay.extensions import WorkerState
from django_belay.registry import JobOptions
from django_belay.utils.log import ConsoleHandler

#: A reserved start time expires after this long, so that delayed jobs do not start in a burst.
RESERVATION = timedelta(seconds=2)


class Worker:
    """Runs the tasks of this process. Until ``start()`` is called, as in ``drain()``, no limits apply."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._is_started = False
        self._limiters: dict[str, RateLimiter] = {}
        self._tracers: dict[str, _compat.Tracer] = {}
        self._lock = threading.Lock()
        self._is_initialized = False
        self._max_rss_bytes: int | None = None
        self._process_limits: ProcessLimits | None = None
        self._finished_tasks = 0
        self._monitor: Monitor | None = None
        self._variables = Context()
        self._steps: list[Any] = []  # Celery's signals refer to their receivers weakly.
        self._signal_thread = ThreadPoolExecutor(1, "belay-celery-signals")

    def start(self, max_rss_bytes: int | None = None) -> None:
        self._max_rss_bytes = max_rss_bytes
        self._is_started = True
        worker = _compat.StandIn(self._app, _hostname())
        self._steps = _compat.set_up_worker(worker)
        _set_up_logging(self._app)
        signals.celeryd_after_setup.send(worker.hostname, instance=worker, conf=self._app.conf)
        self._variables = copy_context()
        # A thread that holds one of Celery's producers may be waiting for a database connection.
        self._app.conf.broker_pool_limit = None

    def start_process(self) -> None:
        self._monitor = Monitor()
        self._initialize_process()
        self._process_limits = ProcessLimits(self._app, self._max_rss_bytes)

    def announce(self, state: WorkerState) -> None:
        """Send the signal of Celery's main process in a thread, so that receivers cannot delay renewals."""
        worker = _compat.StandIn(self._app, _hostname())
        signal, sender, arguments = {
            "starting": (
                signals.celeryd_after_setup, worker.hostname, {"instance": worker, "conf": self._app.conf}
            ),
            "ready": (signals.worker_ready, worker, {}),
            "stopping": (
                signals.worker_shutting_down, worker.hostname, {"sig": "SIGTERM", "how": "Warm", "exitcode": 0}
            ),
            "stopped": (signals.worker_shutdown, worker, {}),
        }[state]  # fmt: skip
        self._signal_thread.submit(signal.send, sender, **arguments)
        self._signal_thread.submit(connections.close_all)
        if state == "stopped":
            self._signal_thread.shutdown()

    def on_claim(self, task: Task, options: JobOptions, job: Job, now: datetime) -> JobOptions:
        """Apply the task's rate limit, and return the job's options with the time limit of this call."""
        per_second = rate(task.rate_limit)
        if per_second and self._is_started and not self._app.conf.worker_disable_rate_limits:
            limiter = self._limiters.setdefault(task.name, RateLimiter())
            if start := limiter.reserve(job.id, per_second=per_second, now=now):
                raise Snooze(start)
        hard, soft = get_time_limits(task, job)
        if task.name == CHORD_UNLOCK or not (hard or soft):
            return options
        return replace(options, timeout=hard, isolation="process")  # A thread cannot enforce time limits.

    def run(self, task: Task, context: JobContext, message: JSON, call: dict[str, Any]) -> JSON:
        if self._is_started and task.name != CHORD_UNLOCK:
            self._initialize_process()
        if not self._finished_tasks and get_job_run(context).run.log:
            log_capture.install()  # A receiver of worker_process_init may have just configured logging.
        for variable in set(self._variables) - set(copy_context()):  # A job starts without any.
            if self._monitor:
                variable.set(self._variables[variable])
            else:
                _set_in_thread(variable, self._variables[variable])
        runner = TaskRunner(
            task, context, tracer=self._get_tracer(task), hostname=_hostname(), monitor=self._monitor
        )
        try:
            return runner.run(Message.from_json(message), call)
        finally:
            self._finished_tasks += 1
            run, limits = get_job_run(context).run, self._process_limits
            run.keeps_process = limits is not None and limits.allows_another_task(self._finished_tasks)

    def _get_tracer(self, task: Task) -> _compat.Tracer:
        """Like Celery's worker, build one tracer for each task. A test may replace a task's code at any time."""
        if not self._is_started or task.name not in self._tracers:
            hide_mismatches(task)
            self._tracers[task.name] = _compat.build_tracer(task, _hostname())
        return self._tracers[task.name]

    def _initialize_process(self) -> None:
        """Send ``worker_process_init`` before the first task of each process."""
        with self._lock:
            if self._is_initialized:
                return
            self._is_initialized = True
            variables = self._variables.copy()
            variables.run(_compat.set_up_process, self._app, may_wait_for_results=self._monitor is None)
            self._variables = variables
            output.redirect(self._app, runs_only_tasks=self._monitor is not None)
            guard.accept()
            atexit.register(signals.worker_process_shutdown.send, sender=None, pid=os.getpid(), exitcode=0)


def _set_in_thread(variable: ContextVar[Any], value: Any) -> None:
    """Give a task a variable that was set at startup, without sharing state that each thread must have to itself."""
    if isinstance(value, decimal.Context) or is_mutable_local(variable, value):
        value = value.copy()
    if not holds_cache_clients(variable):
        variable.set(value)


def _set_up_logging(app: Celery) -> None:
    """Send Celery's logging signals. Unlike Celery, keep the handlers of the project's ``LOGGING``."""
    root, task_logger = logging.getLogger(), logging.getLogger("celery.task")
    options = {"loglevel": root.getEffectiveLevel(), "logfile": None, "colorize": False}
    after_setup = signals.after_setup_logger, signals.after_setup_task_logger
    if not has_log_handlers() and any(map(_compat.has_project_receivers, after_setup)):
        app.log.setup_logging_subsystem(**options)  # The receivers expect Celery's handlers.
    elif not signals.setup_logging.send(None, format=app.log.format, **options):
        show_logs(app)
        signals.after_setup_logger.send(None, logger=root, format=app.log.format, **options)
        signals.after_setup_task_logger.send(None, logger=task_logger, format=app.log.task_format, **options)


def has_log_handlers() -> bool:
    handlers = [item for name in ("celery.task", "celery", "") for item in logging.getLogger(name).handlers]
    return not all(isinstance(handler, logging.NullHandler) for handler in handlers)


def show_logs(app: Celery) -> None:
    """Print the warnings of Celery and of task loggers, unless the project's ``LOGGING`` handles them."""
    if not has_log_handlers():
        handler = ConsoleHandler()
        handler.setFormatter(TaskFormatter(app.conf.worker_task_log_format, use_color=False))
        # The tracer attaches "data" to its record of a task's outcome, which the worker logs itself.
        handler.addFilter(lambda record: record.name != "celery.app.trace" or not hasattr(record, "data"))
        logging.getLogger("celery").addHandler(handler)


def _hostname() -> str:
    return f"belay@{conf.get().node_name}"


class RateLimiter:
    """Spaces the starts of one task's jobs in this process, as Celery does in each worker."""

    def __init__(self) -> None:
        self._next: datetime | None = None
        self._reserved: dict[int, datetime] = {}  # In order of time.

    def reserve(self, job_id: int, *, per_second: float, now: datetime) -> datetime | None:
        """Return when the job may start, or ``None`` if it may start now."""
        while self._reserved and next(iter(self._reserved.values())) < now - RESERVATION:
            del self._reserved[next(iter(self._reserved))]
        if self._reserved.pop(job_id, None) is not None:
            return None
        start = max(self._next or now, now)
        self._next = start + timedelta(seconds=1 / per_second)
        if start == now:
            return None
        self._reserved[job_id] = start
        return start
