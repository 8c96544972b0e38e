"""The entry point of the fork server, which forks a process for each isolated job.

A worker process runs this module with ``python -m`` and the arguments ``OVERRIDES SOCKET``, unless it
gets a fork server from the template process.
"""

import signal
import socket
import sys
from functools import partial

from django_belay.contrib._prometheus_files import reuse_metric_files
from django_belay.engine.isolated.forkserver import serve
from django_belay.engine.processes import process_forks
from django_belay.engine.processes.launcher import ignore_signal
from django_belay.management import startup
from django_belay.management.processes.worker import (
    Overrides,
    exit_if_misconfigured,
    load_project,
    prepare_for_jobs,
)

# One connection for the job's thread and one for the thread that handles interrupts.
POOL_SIZE = 2


def main(arguments: list[str]) -> int:
    _ignore_signals()  # The project's program may have set handlers.
    load_project()
    return run(socket.socket(fileno=int(arguments[1])), Overrides.loads(arguments[0]))


def run(control: socket.socket, overrides: Overrides) -> int:
    """Fork job processes until the worker process exits. In each fork, run jobs."""
    with exit_if_misconfigured():
        prepare_for_jobs(overrides)

    from django.db.backends.signals import connection_created

    from django_belay import conf, db
    from django_belay.db.job_connections import JobConnections, prepare_to_fork
    from django_belay.db.job_connections.cache_clients import CacheClients
    from django_belay.db.job_connections.reports import Reporter
    from django_belay.engine.isolated.job_process import run_jobs
    from django_belay.engine.services import Services
    from django_belay.management.processes.hooks import worker_hooks
    from django_belay.registry import registry

    options = overrides.apply(conf.worker_options())
    clock = conf.clock()
    prepare_to_fork()
    db.provider()  # Otherwise every forked process would import it.
    control.setblocking(True)

    def run_fork(job_socket: socket.socket) -> int:
        connection_created.connect(Reporter(job_socket).report, weak=False)
        CacheClients().install()
        open_storage = partial(db.storage_for_worker, pool_size=POOL_SIZE, application_name="belay-isolated")
        services = Services(
            storage=open_storage(),
            clock=clock,
            registry=registry,
            options=options,
            hooks=worker_hooks(JobConnections(processes=1, logs_budget=False)),
        )
        return run_jobs(job_socket, services, open_storage)

    if (job_socket := serve(control)) is not None:
        process_forks.run_and_exit(partial(run_fork, job_socket))
    return 0


def _ignore_signals() -> None:
    """Let the worker process decide when jobs stop."""
    ignore_signal(signal.SIGINT)
    ignore_signal(signal.SIGTERM)


if __name__ == "__main__":
    _ignore_signals()
    reuse_metric_files()
    startup.run(partial(main, sys.argv[1:]))
