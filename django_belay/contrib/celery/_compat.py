"""The calls to Celery's private APIs.

The other modules only override methods: ``AMQP._create_task_sender()``, and those of a result backend.
"""

import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from celery import Celery, Task, _state, beat, bootsteps, signals
from celery.app import trace
from celery.app.amqp import task_message
from celery.app.defaults import DEFAULTS
from celery.fixups.django import DjangoFixup
from celery.utils.dispatch import Signal
from celery.utils.imports import load_extension_class_names, symbol_by_name

from django_belay.engine.telemetry import worker_log

#: Runs a request with the task's hooks, signals and callbacks. Returns its state, and its exception if it raised.
Tracer = Callable[[dict[str, Any]], tuple[str, Any]]


def extend_component(app: Celery, name: str, mixin: type) -> None:
    """Add a mixin to the class of ``app.amqp`` or ``app.control``, without loading the configuration."""
    base = symbol_by_name(getattr(app, f"{name}_cls"))
    setattr(app, f"{name}_cls", type(base.__name__, (mixin, base), {}))
    vars(app).pop(name, None)


def extend_channels(app: Celery, extend: Callable[[Any], Any]) -> None:
    """Pass each channel that the app opens to its own broker through ``extend``."""

    def after(target: Any, name: str, change: Callable[[Any], Any]) -> Any:
        method = getattr(target, name)
        setattr(target, name, lambda *args, **kwargs: change(method(*args, **kwargs)))
        return target

    def extend_connection(connection: Any) -> Any:
        # A subclass would not do, because Kombu's pools create connections of a fixed class.
        if "channel" not in vars(connection):
            after(connection, "channel", extend)
            after(connection, "clone", extend_connection)
            after(connection, "Pool", lambda pool: after(pool, "prepare", extend_connection))
            after(connection, "__eqhash__", lambda key: (key, "belay"))  # Share no pool with other apps.
        return connection

    class ConnectionMixin:
        def Connection(self, url: Any = None, *args: Any, **kwargs: Any) -> Any:  # noqa: N802
            connection = super().Connection(url, *args, **kwargs)  # type: ignore[misc]
            is_own = url in (app.conf.broker_read_url, app.conf.broker_write_url)
            return extend_connection(connection) if is_own else connection

    extend_component(app, "amqp", ConnectionMixin)
    app._pool = None


def get_project_apps() -> list[Celery]:
    """Return the existing apps, except the one that Celery creates for code that runs before there is any."""
    return [app for app in _state._get_active_apps() if app.main != "default" or app.fixups]


def observe_added_queues(app: Celery, observe: Callable[[str], None]) -> None:
    """Call ``observe`` with the name of each queue that the project tells the worker to consume."""
    select_add = app.amqp.queues.select_add

    def add_and_observe(*args: Any, **kwargs: Any) -> Any:
        queue = select_add(*args, **kwargs)
        observe(queue.name)
        return queue

    app.amqp.queues.select_add = add_and_observe


def replace_missing_backend(app: Celery, path: str) -> None:
    """Use the backend at ``path`` if the app has none or ``rpc://``, even if ``app.backend`` has been read."""
    app.loader.override_backends = {**app.loader.override_backends, "disabled": path, "rpc": path}
    old = app._backend
    app._local = threading.local()  # It caches each thread's backend, unless that is thread-safe.
    if old is None:
        return
    from celery.backends.base import DisabledBackend
    from celery.backends.rpc import RPCBackend

    if type(old) in (DisabledBackend, RPCBackend):
        # Change the object itself, because tasks, results and the project's modules may refer to it.
        new = app._get_backend()
        old.__class__, old.__dict__ = type(new), vars(new)


def import_scheduler(app: Celery) -> type | None:
    """Return the class that ``beat_scheduler`` names, or ``None`` if it is one of Celery's own."""
    aliases = dict(load_extension_class_names("celery.beat_schedulers"))
    scheduler: type = symbol_by_name(app.conf.beat_scheduler or beat.Scheduler, aliases=aliases)
    return None if scheduler in (beat.Scheduler, beat.PersistentScheduler) else scheduler


def reorder_entries(scheduler: beat.Scheduler) -> None:
    """Make a scheduler ask all its entries again when they are due."""
    scheduler._heap = None


def without_sent_event(message: task_message) -> task_message:
    return message._replace(sent_event=None)


def import_task_modules(app: Celery) -> None:
    """Import tasks as ``celery worker`` does, but without running Django's setup and checks again."""
    for receiver in _get_project_receivers(signals.import_modules, app):
        receiver(signal=signals.import_modules, sender=app)
    for module in app.loader.default_modules:
        app.loader.import_task_module(module)


def _get_project_receivers(signal: Signal, sender: object) -> list[Callable[..., Any]]:
    """Leave out Celery's Django integration, because the worker sets up Django and manages its connections."""
    receivers = signal._live_receivers(sender)
    return [item for item in receivers if not isinstance(getattr(item, "__self__", None), DjangoFixup)]


def has_project_receivers(signal: Signal) -> bool:
    """Return whether code other than Celery's own is connected to a signal, for any sender."""
    receivers = [item() if isinstance(item, weakref.ref) else item for _, item in signal.receivers]
    modules = [getattr(receiver, "__module__", None) or "" for receiver in receivers if receiver is not None]
    return any(module.partition(".")[0] != "celery" for module in modules)


def changed_options(app: Celery) -> Iterator[str]:
    """Yield the names of the settings that differ from Celery's defaults."""
    return (name for name, default in DEFAULTS.items() if app.conf.get(name, default) not in (default, None))


class StandIn:
    """The object that receivers and bootsteps get in place of Celery's worker or consumer."""

    def __init__(self, app: Celery, hostname: str) -> None:
        self.app = app
        self.hostname = hostname
        self.controller = self
        self.steps: list[Any] = []


def set_up_worker(worker: StandIn) -> list[Any]:
    """Do the setup of Celery's worker for a stand-in, and return the project's bootsteps."""
    app, hostname = worker.app, worker.hostname
    signals.celeryd_init.send(sender=hostname, instance=worker, conf=app.conf, options={})
    app.loader.on_worker_init()
    for receiver in _get_project_receivers(signals.worker_init, worker):
        try:
            receiver(signal=signals.worker_init, sender=worker)
        except Exception:
            worker_log.exception("A receiver of Celery's worker_init signal failed.")
    trace.setup_worker_optimizations(app, hostname)
    steps = []
    for step in filter(can_build_step, [*app.steps["worker"], *app.steps["consumer"]]):
        try:
            steps.append(symbol_by_name(step)(worker))
            steps[-1].include(worker)
        except Exception:
            worker_log.exception("Could not build the Celery bootstep %s.", step)
    return steps


def can_build_step(step: Any) -> bool:
    """Return whether a bootstep does all its work when it is built, without a part of Celery's worker."""
    step = symbol_by_name(step)
    if not issubclass(step, bootsteps.StartStopStep):
        return not step.requires
    methods = ("create", "start", "stop", "close", "terminate", "shutdown")
    return not step.requires and all(
        getattr(step, name, None) is getattr(bootsteps.StartStopStep, name, None) for name in methods
    )


def set_broker(app: Celery, read_url: str | None, write_url: str | None) -> None:
    """Change the app's broker, even if it has sent tasks already."""
    app.conf.update(broker_read_url=read_url, broker_write_url=write_url)
    app._pool = app.amqp._producer_pool = None


def set_up_process(app: Celery, *, may_wait_for_results: bool) -> None:
    """Set up a process that runs tasks. Celery makes ``get()`` raise there, because it could block every slot."""
    if not may_wait_for_results:
        _state._set_task_join_will_block(True)
    app.loader.init_worker_process()
    signals.worker_process_init.send(sender=None)


def get_broker_connection(app: Celery) -> Any:
    """Return the broker's connection object without connecting."""
    return app.producer_pool.connections.connection


def build_tracer(task: Task, hostname: str) -> Tracer:
    return partial(_trace, trace.build_tracer(task.name, task, hostname=hostname, app=task.app))


def _trace(tracer: Any, request: dict[str, Any]) -> tuple[str, Any]:
    info = tracer(request["id"], request["args"], request["kwargs"], request).info
    return ("SUCCESS", None) if info is None else (info.state, info.retval)


def build_result_meta(backend: Any, result: Any, state: str, traceback: str | None, request: Any) -> Any:
    return backend._get_result_meta(result=result, state=state, traceback=traceback, request=request)
