import re
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_belay import conf, db, schedules
from django_belay._api import discovery, queue_names
from django_belay._platform import processes
from django_belay.contrib import sentry
from django_belay.engine.options import WorkerOptions
from django_belay.engine.processes import debugging, output
from django_belay.engine.processes.launcher import set_up_service_process, uses_gevent
from django_belay.engine.processes.parent_program import program
from django_belay.engine.queue_table import QueueTable
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.supervisor.process_pool import Spawn
from django_belay.engine.telemetry import worker_log
from django_belay.management import arguments, startup
from django_belay.management.output import command_errors
from django_belay.management.processes.hooks import build_services, supervisor_hooks
from django_belay.management.processes.worker import Overrides, spawn_worker
from django_belay.management.reloader import MANAGE, Reloader, Service
from django_belay.management.worker_logging import configure_logging
from django_belay.parsing import parse_integer, parse_name, parse_size
from django_belay.problems.alerts import watch_problems
from django_belay.registry import registry
from django_belay.utils import cpus

MIB = 1024 * 1024
#: The maximum numbers of queues and job kinds to list in the startup message.
MAX_QUEUES_SHOWN = 10
MAX_KINDS_SHOWN = 50


class Command(arguments.ParsingCommand):
    help = (
        "Starts a worker that runs jobs. On SIGTERM or Ctrl-C, it stops claiming jobs, waits up to "
        "SHUTDOWN_GRACE for running jobs and releases the rest. A second signal stops it immediately. "
        "SIGUSR1 pauses claiming in this worker, and SIGUSR2 resumes it."
    )
    requires_system_checks = ["belay"]

    def add_arguments(self, parser: CommandParser) -> None:
        arguments.add_list(
            parser,
            "--queue",
            metavar="NAME[=LIMIT]",
            help="Run jobs from this queue only, optionally with its concurrency per process. "
            "Defaults to all configured queues.",
        )
        parser.add_argument(
            "--processes",
            type=lambda text: cpus.count_cpus() if cpus.is_auto(text) else arguments.integer(text),
            metavar="N",
            help='The number of worker processes, or "auto" for one per CPU. Defaults to the PROCESSES setting.',
        )
        for flag, metavar, text in (
            ("--concurrency", "N", "Maximum running jobs per worker process. Defaults to CONCURRENCY."),
            ("--max-jobs", "N", "Restart a worker process after it has run this many jobs."),
        ):
            parser.add_argument(flag, type=arguments.integer, metavar=metavar, help=text)
        parser.add_argument(
            "--max-rss",
            type=arguments.typed(lambda text: parse_size(text, unit=MIB) // MIB),
            metavar="SIZE",
            help="Restart a worker or Celery task process when its resident memory exceeds this size, "
            "such as 2GB. A number without a unit is in MiB.",
        )
        parser.add_argument(
            "--alive-file",
            type=lambda text: Path(arguments.name(text)),
            metavar="FILE",
            help="A file for liveness probes. Its modification time is the last time that the slowest "
            "worker process polled for jobs.",
        )
        parser.add_argument("--reload", action="store_true", help="Restart the worker when the code changes.")
        parser.add_argument(
            "--until-empty",
            action="store_true",
            help="Exit when no jobs are due, running, or waiting for a retry or a step's rate limit, even after "
            "a final sweep and a check of the schedules. Scheduled jobs, spent caps, other waits, backoffs beyond a step's "
            "wait_in_place and paused queues do not keep the worker running.",
        )
        parser.add_argument("--once", action="store_true", help="Claim one batch of jobs, run it and exit.")
        parser.add_argument(
            "--preload",
            action="store_true",
            help="Load the project once and fork every process from it, which saves memory and startup time. "
            "Jobs cannot use threads or connections that were created on import.",
        )
        parser.add_argument(
            "--rerun-command",
            action="store_true",
            help="Run manage.py, or the project's own command, in each process until it calls django.setup().",
        )

    def execute(self, *args: Any, **options: Any) -> str | None:
        program.settings = startup.fingerprint_settings()
        program.project = startup.describe_project()
        if options.get("rerun_command"):
            if not program.file:
                raise CommandError('--rerun-command needs a script or a module, not "python -c".')
            program.is_repeated = True
        discovery.import_request_code()  # The checks need the jobs too.
        discovery.log_import_errors()
        return super().execute(*args, **options)

    def handle(self, *args: Any, **flags: Any) -> None:
        for name in ("processes", "concurrency", "max_jobs", "max_rss"):
            if flags[name] is not None and flags[name] < 1:
                raise CommandError(f"--{name.replace('_', '-')} must be at least 1, got {flags[name]}.")
        if flags["preload"] and not processes.CAN_FORK:
            self._log("Ignoring --preload, because Windows cannot fork processes.")
            flags["preload"] = False
        if flags["preload"] and uses_gevent():
            raise CommandError(
                "--preload cannot be used with gevent's monkey patches, as jobs need real threads."
            )
        if flags["alive_file"] is not None:
            create_alive_file(flags["alive_file"])
        overrides = Overrides(
            queues=self._get_queues(flags["queue"]),
            concurrency=flags["concurrency"],
            processes=flags["processes"],
            max_rss_bytes=flags["max_rss"] * MIB if flags["max_rss"] else None,
            once=flags["once"],
            verbosity=flags["verbosity"],
            inherits_slots=not flags["once"],
        )
        plan = SupervisorOptions(
            max_jobs=flags["max_jobs"],
            max_rss_bytes=overrides.max_rss_bytes,
            until_empty=flags["until_empty"],
            once=flags["once"],
            alive_file=flags["alive_file"],
        )
        with command_errors():
            log = self._log if flags["verbosity"] > 0 else lambda _text: None
            if flags["reload"]:
                worker = Service([*MANAGE, "belay_worker", *format_flags(flags, overrides.queues)])
                code = Reloader(worker, log=log).run()
            else:
                log(startup_message(overrides.apply(conf.worker_options())))
                log(describe_kinds(limit=None if flags["verbosity"] > 1 else MAX_KINDS_SHOWN))
                with debugging.share_terminal(), open_spawner(overrides, preload=flags["preload"]) as spawn:
                    code = supervise(overrides, plan, spawn, log=log)
        if code:
            sys.exit(code)

    def _get_queues(self, texts: Sequence[str] | None) -> dict[str, int | None]:
        if not texts:
            return {}
        # Do not read the storage, which may be unavailable while the worker starts.
        with command_errors():
            known = queue_names.get_configured_names()
        limits = parse_queues(texts, known)
        for name in limits:
            arguments.warn_unknown(
                self.stderr, f"Queue {name!r} is not in the settings or in a job definition.", name, known
            )
        return limits

    def _log(self, text: str) -> None:
        with suppress(OSError):  # Keep running if the terminal has been closed.
            self.stderr.write(text, str)  # str replaces the red error style.


def warn_without_isolation() -> None:
    if processes.CAN_FORK:
        return
    if any(definition.options.is_isolated or definition.extension for definition in registry):
        worker_log.warning(
            "On Windows, isolated jobs and Celery tasks run in threads. Memory limits, soft time limits and "
            "revoke(terminate=True) don't stop them, and timeouts don't interrupt blocking calls."
        )


def format_flags(flags: dict[str, Any], queues: dict[str, int | None]) -> list[str]:
    """Return the arguments of the worker that ``--reload`` starts."""
    values = ("processes", "concurrency", "max_jobs", "max_rss", "alive_file", "verbosity")
    switches = ("until_empty", "once", "preload", "rerun_command", "skip_checks", "traceback")
    return [
        *(f"--queue={name}={limit}" if limit else f"--queue={name}" for name, limit in queues.items()),
        *(f"--{name.replace('_', '-')}={flags[name]}" for name in values if flags[name] is not None),
        *(f"--{name.replace('_', '-')}" for name in switches if flags[name]),
    ]


def startup_message(options: WorkerOptions) -> str:
    """Return the startup message, which lists the worker's queues and explains how to stop it."""
    served = [f"{name} (concurrency {queue.limit})" for name, queue in sorted(options.queues.items())]
    names = ", ".join(served[:MAX_QUEUES_SHOWN]) + (
        f" and {len(served) - MAX_QUEUES_SHOWN} more" if len(served) > MAX_QUEUES_SHOWN else ""
    )
    added = ", plus any added with belay_queue" if options.serves_dynamic_queues else ""
    count = "1 process" if options.processes == 1 else f"{options.processes} processes"
    return (
        f"Starting worker with {count}. Queues: {names}{added}.\n"
        f"Press Ctrl-C to stop (running jobs get {options.shutdown_grace_s:g} s to finish), "
        "or twice to stop immediately."
    )


def describe_kinds(*, limit: int | None) -> str:
    """List the registered job kinds for the startup message."""
    kinds = sorted(definition.kind for definition in registry)
    if not kinds:
        return "No jobs are registered. Define them in the jobs.py or tasks.py of an installed app."
    listed = kinds[:limit]
    rest = f" and {len(kinds) - len(listed)} more (-v 2 lists all)" if listed != kinds else ""
    return f"Job kinds: {', '.join(listed)}{rest}"


@contextmanager
def open_spawner(overrides: Overrides, *, preload: bool) -> Iterator[Spawn]:
    """Yield the function that starts a worker process. Enter this before starting any thread."""
    # An extension's tasks run in forks in any case, so they can share the load of the supervisor.
    if preload or (registry.extensions and processes.CAN_FORK and not uses_gevent()):
        from django_belay.management.processes.template import Template  # Other workers need not load psutil.

        count = overrides.apply(conf.worker_options()).processes
        with closing(Template(overrides, forks_workers=preload, processes=count)) as template:
            yield template.start_worker
    else:
        yield partial(spawn_worker, overrides)


def supervise(
    overrides: Overrides, plan: SupervisorOptions, spawn: Spawn, *, log: Callable[[str], object]
) -> int:
    """Run the supervisor until it stops, and return the exit code."""
    set_up_service_process()
    configure_logging(overrides.verbosity)
    sentry.report_worker_errors()
    output.watch_readers(warns=True)
    warn_without_isolation()
    options = overrides.apply(conf.worker_options())
    with db.storage_for_supervisor() as storage, watch_problems(storage):
        services = build_services(
            storage, options, supervisor_hooks(), queues=QueueTable(options, reports=True)
        )
        scheduler = schedules.make_scheduler(storage, clock=services.clock, fires_hosted=False)
        deliver = partial(db.deliver_outbox, storage)
        return Supervisor(services, spawn, plan, scheduler=scheduler, echo=log, deliver_outbox=deliver).run()


def create_alive_file(path: Path) -> None:
    """Create the liveness file at startup, so that a bad path fails now rather than in a probe."""
    try:
        path.touch()
    except OSError as error:
        raise CommandError(f"Cannot write to --alive-file {path}: {error.strerror}.") from error


def parse_queues(texts: Sequence[str], known: Collection[str] = ()) -> dict[str, int | None]:
    """Parse ``--queue`` values, which are lists of ``NAME`` or ``NAME=LIMIT``."""
    limits: dict[str, int | None] = {}
    for item in arguments.get_names("--queue", texts, lambda text: re.sub("=[^=,]*$", "", text) in known):
        text, has_limit, number = item.partition("=")
        name = text if text in known else arguments.parse(f"name in --queue {item!r}", parse_name, text)
        previous = limits.setdefault(name, None)
        if has_limit:
            limit = arguments.parse(f"limit in --queue {item!r}", partial(parse_integer, minimum=1), number)
            if previous not in (None, limit):
                arguments.warn_ambiguous(f"--queue gives {name!r} two limits. Using the last, {limit}.")
            limits[name] = limit
    return limits
