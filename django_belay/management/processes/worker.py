"""The entry point of a worker process, which sets up Django and runs jobs.

The supervisor runs this module with ``python -m`` and the arguments ``OVERRIDES SOCKET``. With ``--preload``,
a fork of the template process calls ``run()`` instead.
"""

import _thread
import contextlib
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from types import FrameType
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from django_belay._platform import channels, processes
from django_belay.contrib._prometheus_files import reuse_metric_files
from django_belay.engine.options import WorkerOptions
from django_belay.engine.processes import debugging, output, process_forks
from django_belay.engine.processes.ipc import Channel
from django_belay.engine.processes.launcher import (
    Process,
    ignore_signal,
    open_standard_files,
    reset_signals_in_forks,
    spawn,
)
from django_belay.engine.processes.parent_program import program
from django_belay.engine.processes.programs import MARKER_VARIABLE, kill_programs, track_programs
from django_belay.engine.processes.socket_passing import receive_socket
from django_belay.engine.processes.state_guard import guard
from django_belay.engine.supervisor.process_pool import EXIT_CONFIG
from django_belay.exceptions import ConfigurationError
from django_belay.management import startup
from django_belay.management.worker_logging import configure_logging, logs_every_job
from django_belay.registry import registry
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.worker")

# The maximum size of the connection pool that claims, acks and the steps of all job threads share.
MAX_POOL = 12

# How long to wait for a normal exit. Threads that jobs left running could block it forever.
EXIT_S = 5.0


@dataclass(slots=True, kw_only=True, frozen=True)
class Overrides:
    """Command-line options that override the settings. They are passed to worker processes as JSON."""

    queues: dict[str, int | None] = field(default_factory=dict)
    concurrency: int | None = None
    processes: int | None = None
    max_rss_bytes: int | None = None
    once: bool = False
    verbosity: int = 1
    #: Whether the supervisor sends the socket of a fork server before its first message.
    receives_fork_server: bool = False
    #: Whether to wait for the supervisor's ``inherited`` message before claiming jobs.
    inherits_slots: bool = False

    def apply(self, options: WorkerOptions) -> WorkerOptions:
        """Return a copy of ``options`` with the overrides applied."""
        changes: dict[str, Any] = {"logs_every_job": logs_every_job(self.verbosity)}
        if self.concurrency is not None:
            changes["concurrency"] = self.concurrency
            changes["queues"] = {
                name: replace(queue, limit=self.concurrency) if queue.follows_concurrency else queue
                for name, queue in options.queues.items()
            }
        if self.processes is not None:
            changes["processes"] = self.processes
        added = {name: None for extension in registry.extensions for name in extension.get_added_queues()}
        return replace(options, **changes).with_queues(self.queues and {**added, **self.queues})

    def dumps(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def loads(cls, text: str) -> Overrides:
        return cls(**json.loads(text))


def spawn_worker(overrides: Overrides) -> tuple[Process, Channel]:
    """Start a worker process as a new interpreter."""
    return spawn(("-m", "django_belay.management.processes.worker", overrides.dumps()))


def main(arguments: list[str]) -> int:
    ignore_signal(signal.SIGINT)  # The project's program may have set a handler.
    startup.report_different_settings()
    load_project()
    return run(channels.open_inherited(int(arguments[1])), Overrides.loads(arguments[0]))


def run(sock: socket.socket, overrides: Overrides) -> int:
    """Run the worker process until it stops, and return the exit code."""
    with exit_if_misconfigured():
        prepare_for_jobs(overrides)
        process_forks.keep_inherited_handlers()
        process_forks.resume_logging()
        output.watch_readers()
        return _run(Channel(sock), overrides)


@contextlib.contextmanager
def exit_if_misconfigured() -> Iterator[None]:
    try:
        yield
    except ConfigurationError, ImproperlyConfigured:
        logger.exception("The worker process cannot start because of a configuration error.")
        sys.exit(EXIT_CONFIG)


def load_project() -> None:
    """Import in a new interpreter what the command has imported, once Django is set up."""
    from django_belay._api import discovery

    discovery.import_request_code()
    with exit_if_misconfigured():
        startup.require_same_project()


def prepare_for_jobs(overrides: Overrides) -> None:
    """Prepare this process to run the jobs of the loaded project."""
    from django_belay import conf, steps

    output.protect_streams()
    for extension in registry.extensions:
        extension.start_worker(max_rss_bytes=overrides.max_rss_bytes)
    configure_logging(overrides.verbosity)
    steps.is_worker = True
    if conf.get().patch_stdlib:
        track_programs()
        guard.wrap_setters()
    guard.keep_logging()
    debugging.install()
    if program.reloads:
        from django_belay.management.processes import edited_files

        edited_files.note_catalogs()


def _run(channel: Channel, overrides: Overrides) -> int:
    from django_belay import conf, db
    from django_belay.db.job_connections import JobConnections, prepare_to_work
    from django_belay.db.job_connections.cache_clients import CacheClients
    from django_belay.engine.worker.process import WorkerProcess, new_incarnation
    from django_belay.management.processes.hooks import build_services, worker_hooks

    options = overrides.apply(conf.worker_options())
    prepare_to_work()
    CacheClients().install()
    job_connections = JobConnections(processes=options.processes, logs_budget=True)
    threading.Thread(target=job_connections.measure_budget, name="belay-budget", daemon=True).start()
    storage = db.storage_for_worker(
        pool_size=min(options.concurrency, MAX_POOL - 3) + 3,
        min_size=1,
        processes=options.processes,
        application_name="belay-child",
    )
    services = build_services(storage, options, worker_hooks(job_connections), reuses_status=True)
    isolated = ("-m", "django_belay.management.processes.isolated", overrides.dumps())
    process = WorkerProcess(
        services,
        channel,
        incarnation=new_incarnation(options.node_name),
        once=overrides.once,
        inherits_slots=overrides.inherits_slots,
        spawn_isolated=partial(spawn, isolated) if processes.CAN_FORK else None,
        fork_server=_receive_socket(channel) if overrides.receives_fork_server else None,
    )
    job_connections.on_wait = process.in_place_waits.park_if_full

    def on_sigterm(_number: int, _frame: FrameType | None) -> None:
        # Use another thread, because the interrupted main thread may hold a lock that shutdown needs.
        _thread.start_new_thread(process.leave, (options.shutdown_grace_s,))

    guard.start(process.leave_once, process.executor.active)
    processes.on_terminate(on_sigterm)
    reset_signals_in_forks()
    code = 1
    try:
        stopped_cleanly = process.run()
        code = 0
    finally:
        threading.Thread(target=_exit_after_timeout, args=(code,), name="belay-exit", daemon=True).start()
    if not stopped_cleanly:
        # A thread is still running a job. A normal exit would wait for that thread or crash it.
        kill_programs(os.environ[MARKER_VARIABLE])
        process_forks.clean_up(then=partial(startup.exit_now, code))
    services.storage.close()
    return code


def _receive_socket(channel: Channel) -> socket.socket | None:
    _, sock = receive_socket(channel.sock, 1)
    if sock is None:  # The supervisor has gone.
        return None
    sock.setblocking(True)
    return sock


def _exit_after_timeout(code: int) -> None:
    """Force the process to exit if threads that jobs left running delay its shutdown."""
    time.sleep(EXIT_S)
    names = [t.name for t in threading.enumerate() if not t.daemon and t is not threading.main_thread()]
    logger.warning(
        "Forcing the worker process to exit. Threads still running: %s", ", ".join(names) or "none"
    )
    startup.exit_now(code)


if __name__ == "__main__":
    open_standard_files()
    # Ctrl-C reaches the whole process group, but only the supervisor handles it.
    ignore_signal(signal.SIGINT)
    reuse_metric_files()
    with exit_if_misconfigured():
        startup.run(partial(main, sys.argv[1:]))
