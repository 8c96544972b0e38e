"""Connect a Celery app to the job queue, and register its tasks as job kinds."""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from glob import has_magic
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from celery import Celery, Task
from celery.app.utils import find_app
from django.apps import apps
from django.conf import settings as django_settings
from django.core import checks
from django.db import DatabaseError
from django.utils.translation import gettext_lazy

from django_belay import conf
from django_belay._api.cron_job import HostedSchedule
from django_belay.conf import tenants
from django_belay.conf._celery import CelerySettings
from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import Awaiting
from django_belay.contrib.celery import _compat, beat, broker, embedded, unique_key
from django_belay.contrib.celery.beat_host import BeatHost
from django_belay.contrib.celery.canvas import CHORD_UNLOCK, iter_following_ids, iter_header_ids
from django_belay.contrib.celery.checks import check_bridge
from django_belay.contrib.celery.control import REVOKED, ControlMixin, report_cancellation
from django_belay.contrib.celery.current import derive_task_id, show_schema_to_loop
from django_belay.contrib.celery.message import Message, read_arguments
from django_belay.contrib.celery.results import ResultBackend
from django_belay.contrib.celery.routing import (
    MIN_ATTEMPTS,
    find_default_queue,
    find_queue,
    get_concurrency,
    is_bridged,
)
from django_belay.contrib.celery.tags import add_later_tags, find_given_tags, note_header
from django_belay.contrib.celery.worker import Worker
from django_belay.exceptions import ConfigurationError
from django_belay.extensions import Extension, WorkerState
from django_belay.inputs.tasks import TaskCodec
from django_belay.records.tags import Tags, get_tags
from django_belay.registry import JobDefinition, JobOptions, registry
from django_belay.storage.base import JobFilter, Storage
from django_belay.storage.base.reads import iter_jobs, read_jobs

RESULT_BACKEND = "django_belay.contrib.celery.results:ResultBackend"
#: Descriptions of the events that the runner records.
EVENTS = {
    "scheduled": gettext_lazy("The task was scheduled for later"),
    "started": gettext_lazy("The task started"),
    "waiting": gettext_lazy("The task is waiting"),
    "requeued": gettext_lazy("The task was requeued"),
    "retrying": gettext_lazy("The task requested a retry"),
    "finished": gettext_lazy("The task stopped"),
}


class Bridge(Extension):
    """The project's Celery app and its registered tasks."""

    name = "Celery"

    def __init__(self, settings: CelerySettings) -> None:
        self.settings = settings
        self.app = _import_app(settings.app)
        self._has_imported = False
        self._import_error: Exception | None = None
        self._registered: set[str] = set()
        self._queues: dict[str, int] = {}
        self._added_queues: set[str] = set()
        self._worker = Worker(self.app)
        self._beat: BeatHost | None = None

    def install(self) -> None:
        """Replace the app's sender, remote control and missing result backend. This imports no tasks."""
        embedded.install(self.app)
        broker.install(self.app)
        _compat.extend_component(self.app, "control", ControlMixin)
        if tenants.is_installed():
            # A task can be sent from an event loop. tenant-schemas-celery reads the schema in its override of this.
            self.app.send_task = show_schema_to_loop()(
                lambda *args, **options: type(self.app).send_task(self.app, *args, **options)
            )
        if not self.settings.is_partial:
            _compat.replace_missing_backend(self.app, RESULT_BACKEND)
        registry.extensions.append(self)
        checks.register(partial(self._check), "belay")  # A bound method cannot be tagged.

    def get_queues(self) -> Mapping[str, int]:
        self.load()
        return self._queues

    def get_added_queues(self) -> Collection[str]:
        return self._added_queues

    def get_schedules(
        self, names: Collection[str] | None, *, reads_database: bool
    ) -> Mapping[str, HostedSchedule]:
        if not self.settings.beat:
            return {}
        schedules = beat.get_schedules(self.app, names)
        if reads_database and beat.runs_periodic_tasks(self.app):
            from django_belay.contrib.celery import beat_rows

            with suppress(DatabaseError):  # The worker reports it. Other schedules must still be usable.
                beat_rows.add_schedules(self.app, schedules, names)
        return schedules

    def on_claim(self, definition: JobDefinition, job: Job, now: datetime) -> JobOptions:
        return self._worker.on_claim(self.app.tasks[definition.kind], definition.options, job, now)

    def get_revocation_signal(self, job: Job) -> Awaiting:
        message = Message.from_json(job.input.get("message"))
        task_id = message.task_id if message else derive_task_id(job)
        return Awaiting(scope=unique_key(task_id), name=REVOKED, read_scopes=())

    def on_cancel(self, job: Job) -> None:
        report_cancellation(self.app.tasks[job.kind], job)

    def get_kind(self, task: object) -> str | None:
        return getattr(task, "name", None) if hasattr(task, "apply_async") else None

    def get_unique_key(self, task_id: str) -> str:
        return unique_key(task_id)

    def find_inherited_tags(self, storage: Storage, job: Job, pending: Mapping[int, Tags]) -> Tags:
        for sender in read_jobs(storage, job.input.get("sent_by", [])[:1]):
            tags = pending.get(sender.id) or get_tags(sender.meta)
            return find_given_tags(storage, job.kind, self._read_request(sender), tags) or {}
        return {}

    def add_later_tags(self, job: Job, tags: Tags) -> Tags:
        return add_later_tags(tags, self._read_request(job), job.meta)

    def on_tagged(self, storage: Storage, job: Job, tags: Tags) -> None:
        note_header(storage, self._read_request(job), tags, conf.clock().now())

    def iter_waiters(self, storage: Storage) -> Iterator[tuple[Job, list[str]]]:
        for job in iter_jobs(storage, JobFilter(kind=CHORD_UNLOCK)):
            yield job, list(map(unique_key, iter_header_ids(self._read_request(job))))

    def on_erase(self, jobs: Sequence[Job]) -> None:
        failed = (job for job in jobs if job.errors or job.kind == CHORD_UNLOCK)
        # A task's kind may no longer be registered, so its message identifies it.
        sent = (job for job in failed if isinstance(job.input, dict) and job.input.get("message"))
        backend = ResultBackend(self.app)
        for task_id in {one for job in sent for one in iter_following_ids(self._read_request(job))}:
            backend.erase_failure(task_id)

    def _read_request(self, job: Job) -> dict[str, Any]:
        try:
            return read_arguments(self.app, job.input)
        except Exception:  # The message is unreadable, so its task can't run or send another.
            return {}

    def describe_arguments(self, input: JSON) -> dict[str, str] | None:
        if not (isinstance(input, dict) and input.keys() & {"args", "kwargs", "message"}):
            return None
        # A message's arguments are stored as Celery's own repr, and a schedule's as JSON.
        values = {"args": input.get("args", []), "kwargs": input.get("kwargs", {})}
        return {name: value if isinstance(value, str) else repr(value) for name, value in values.items()}

    def describe_event(self, payload: JSON) -> str | None:
        match payload:
            case {"celery": str(name)} if name in EVENTS:
                return str(EVENTS[name])
        return None

    def start_worker(self, *, max_rss_bytes: int | None = None) -> None:
        self.load()
        if (error := self._import_error) is not None:
            raise ConfigurationError(
                f"Cannot load the Celery tasks: {type(error).__name__}: {error}"
            ) from error
        _compat.observe_added_queues(self.app, self._added_queues.add)
        self._worker.start(max_rss_bytes)
        for queue in list(self.app.amqp.queues.consume_from):  # Receivers of its signals can add queues.
            self._serve(queue)
        self._queues |= dict.fromkeys(self._added_queues, get_concurrency(self.app))

    def start_process(self) -> None:
        self._worker.start_process()

    def on_worker_state(self, state: WorkerState, storage: Storage) -> None:
        if state == "starting" and self.settings.beat:
            self._beat = BeatHost(self.app, storage)
            self._beat.start()
        elif self._beat is not None and state != "ready":
            self._beat.stop(wait=state == "stopped")
        self._worker.announce(state)

    def _check(self, databases: object = None, **_: Any) -> list[checks.CheckMessage]:
        try:
            conf.get()
        except ConfigurationError:  # Other checks report invalid settings.
            return []
        self.load()
        return list(check_bridge(self.app, self._import_error, reads_database=bool(databases)))

    def load(self) -> None:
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
            registry.is_incomplete = True

    def _import_tasks(self) -> None:
        _compat.import_task_modules(self.app)
        # Celery's worker runs Django's checks, which import the URLconf and so the tasks that views use.
        urlconf = getattr(django_settings, "ROOT_URLCONF", None)
        if isinstance(urlconf, str) and not os.environ.get("CELERY_SKIP_CHECKS"):
            import_module(urlconf)
        queues = [*self.app.amqp.queues, *(name for name in self.settings.queues if not has_magic(name))]
        for queue in queues:
            self._serve(queue)
        self.app.finalize()  # Receivers of on_after_finalize can add periodic tasks.
        for entry in self.app.conf.beat_schedule.values() if self.app.conf.beat_schedule else ():
            with suppress(AttributeError, KeyError, TypeError):  # The checks report invalid entries.
                self._serve(find_queue(self.app, {"queue": entry["options"]["queue"]}), entry["task"])

    def _serve(self, queue: str, task_name: str = "") -> None:
        if is_bridged(task_name, queue):
            self._queues[queue] = get_concurrency(self.app)

    def _register(self, task: Task) -> None:
        def run_task(  # type: ignore[no-untyped-def]  # The signature defines the input format.
            ctx, args=(), kwargs=None, options=None, message=None, sent_by=None
        ):
            call = {"args": args, "kwargs": kwargs, "options": options or {}}
            return self._worker.run(task, ctx, message, call)

        run_task.__module__, run_task.__qualname__ = task.__module__, task.__name__
        run_task.__doc__ = task.__doc__
        # The test assertions match arguments against this signature.
        run_task.task = SimpleNamespace(  # type: ignore[attr-defined]
            func=task.run, takes_context=False, decode=partial(read_arguments, self.app)
        )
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
                codec=TaskCodec.for_function(run_task),
                options=options,
                extension=self,
            )
        )


def _import_app(path: str) -> Celery:
    """Import the app from a dotted path, or from anything that Celery's ``--app`` option accepts."""
    try:
        app = find_app(path)
    except (ImportError, AttributeError) as error:
        raise ConfigurationError(f'BELAY["CELERY"]["APP"]: cannot import {path!r}: {error}') from error
    if not isinstance(app, Celery):
        raise ConfigurationError(f'BELAY["CELERY"]["APP"]: {path!r} is not a Celery app.')
    return app
