"""``manage.py belay_worker``: runs jobs until it is told to stop."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from django_belay import conf, db, schedules
from django_belay.contrib import sentry
from django_belay.engine.launcher import begin_service, spawn
from django_belay.engine.options import WorkerOptions
from django_belay.engine.queue_table import QueueTable
from django_belay.engine.services import Services
from django_belay.engine.supervisor.main import Supervisor, WorkPlan
from django_belay.exceptions import BelayError
from django_belay.management.output import refusal
from django_belay.management.processes.hooks import supervisor_hooks
from django_belay.management.processes.worker import Overrides
from django_belay.management.worker_logging import configure_logging
from django_belay.registry import registry

MIB = 1024 * 1024
#: Queues that a worker names when it starts.
NAMED = 10
KINDS_SHOWN = 50


class Command(BaseCommand):
    help = (
        "Runs jobs. SIGTERM or Ctrl-C stops claiming, lets running jobs finish within SHUTDOWN_GRACE and "
        "hands the rest back; a second signal ends at once. SIGUSR1 stops claims in this worker, SIGUSR2 lets them go on."
    )
    requires_system_checks = ["belay"]

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--queue",
            action="append",
            default=[],
            metavar="NAME[=LIMIT]",
            help="serve this queue only (repeatable), with so many jobs at once in a process; "
            "by default all queues of the settings",
        )
        parser.add_argument("--processes", type=int, metavar="N", help="processes that run jobs")
        parser.add_argument("--concurrency", type=int, metavar="N", help="threads of a process")
        parser.add_argument(
            "--max-jobs", type=int, metavar="N", help="replace a process that has run so many jobs"
        )
        parser.add_argument(
            "--max-rss", type=int, metavar="MB", help="replace a process that holds so much memory"
        )
        parser.add_argument(
            "--alive-file",
            type=Path,
            metavar="FILE",
            help="keep the file's time at the last turn of the slowest process that claims, for a probe",
        )
        parser.add_argument("--reload", action="store_true", help="restart processes when code changes")
        parser.add_argument(
            "--until-empty",
            action="store_true",
            help="end when no job of the queues is due, running or to be tried again; "
            "scheduled and waiting jobs stay, and those of paused queues",
        )
        parser.add_argument("--once", action="store_true", help="claim one round, run it, end")

    def handle(self, *args: Any, **given: Any) -> None:
        if not hasattr(os, "fork"):
            raise CommandError(
                "belay_worker needs a POSIX system such as Linux or macOS. "
                "On Windows, run it in WSL or a Linux container."
            )
        for name in ("processes", "concurrency", "max_jobs", "max_rss"):
            if given[name] is not None and given[name] < 1:
                raise CommandError(f"--{name.replace('_', '-')}: {given[name]} is not at least 1")
        if given["alive_file"] is not None:
            make_file(given["alive_file"])
        overrides = Overrides(
            queues=dict(parse_queue(text) for text in given["queue"]),
            concurrency=given["concurrency"],
            processes=given["processes"],
            once=given["once"],
            verbosity=given["verbosity"],
        )
        plan = WorkPlan(
            max_jobs=given["max_jobs"],
            max_rss_bytes=given["max_rss"] * MIB if given["max_rss"] else None,
            until_empty=given["until_empty"],
            once=given["once"],
            reload=given["reload"],
            alive_file=given["alive_file"],
        )
        try:
            serves = announcement(overrides.apply(conf.worker_options()))
            say = self._say if given["verbosity"] > 0 else lambda _text: None
            say(serves)
            say(describe_kinds(limit=None if given["verbosity"] > 1 else KINDS_SHOWN))
            code = supervise(overrides, plan, say=say)
        except BelayError as error:
            raise refusal(error) from error
        if code:
            sys.exit(code)

    def _say(self, text: str) -> None:
        with suppress(OSError):  # the terminal may be gone; the worker goes on
            self.stderr.write(text, str)  # it is no error: not in red


def announcement(options: WorkerOptions) -> str:
    """What a worker says when it starts: what it serves, and how to stop it."""
    served = [f"{name} ({queue.limit} at a time)" for name, queue in sorted(options.queues.items())]
    queues = ", ".join(served[:NAMED]) + (f", {len(served) - NAMED} more" if len(served) > NAMED else "")
    rows = " and queues that belay_queue adds," if options.serves_rows else ""
    processes = "1 process" if options.processes == 1 else f"{options.processes} processes"
    return (
        f"belay_worker serves {queues}{rows} in {processes}. Ctrl-C stops it: running jobs have "
        f"{options.shutdown_grace_s:g} s to finish; Ctrl-C again ends it at once."
    )


def describe_kinds(*, limit: int | None) -> str:
    """List the registered job kinds for the startup message."""
    kinds = sorted(definition.kind for definition in registry)
    if not kinds:
        return "No jobs are registered. Define them in the jobs.py or tasks.py of an installed app."
    shown = kinds[:limit]
    rest = f" and {len(kinds) - len(shown)} more (-v 2 lists all)" if shown != kinds else ""
    return f"Job kinds: {', '.join(shown)}{rest}"


def supervise(
    overrides: Overrides, plan: WorkPlan, *, say: Callable[[str], object] = lambda _text: None
) -> int:
    """Run a supervisor to its end; the exit code."""
    begin_service()
    configure_logging(overrides.verbosity)
    sentry.report_worker_errors()
    options = overrides.apply(conf.worker_options())
    with db.storage_for_supervisor() as storage:
        services = Services(
            storage=storage,
            clock=conf.clock(),
            registry=registry,
            options=options,
            hooks=supervisor_hooks(),
            queues=QueueTable(options, reports=True),
        )
        arguments = ("-m", "django_belay.management.processes.worker", overrides.dumps())
        scheduler = schedules.make_scheduler(storage, clock=services.clock)
        return Supervisor(services, lambda: spawn(arguments), plan, cron_tick=scheduler.tick, say=say).run()


def make_file(path: Path) -> None:
    """Make the file for a probe; a worker whose file cannot be made would be ended as dead."""
    try:
        path.touch()
    except OSError as error:
        raise CommandError(
            f"--alive-file {path}: {error.strerror}; name a file that may be written"
        ) from error


def parse_queue(text: str) -> tuple[str, int | None]:
    """``NAME`` or ``NAME=LIMIT``."""
    name, has_limit, limit = text.partition("=")
    if not name:
        raise CommandError(f"--queue {text!r}: give NAME or NAME=LIMIT")
    if not has_limit:
        return name, None
    if not (limit.isascii() and limit.isdigit() and int(limit) >= 1):
        raise CommandError(f"--queue {text!r}: the limit is a whole number of at least 1")
    return name, int(limit)
