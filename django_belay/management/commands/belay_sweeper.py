import signal
import time
from dataclasses import replace
from functools import partial
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import connections

from django_belay import conf, db
from django_belay._api.run_signals import project_hooks
from django_belay.contrib.sentry import report_worker_errors
from django_belay.engine.loop import Loop
from django_belay.engine.processes.launcher import OrphanReaper
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.engine.telemetry import sweeper_log
from django_belay.exceptions import SchemaError, Unavailable
from django_belay.management import arguments, output
from django_belay.management.processes.hooks import build_services
from django_belay.problems.alerts import watch_problems


class Command(output.PrintingCommand):
    help = (
        "Reclaims jobs with expired leases, repairs missed wake-ups and prunes old jobs. Without --loop, "
        "it runs once and, on PostgreSQL, examines every waiting job. Every worker also sweeps, and it is safe to run several "
        "sweepers at once."
    )
    requires_system_checks = ["belay"]

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--loop", action="store_true", help="Keep sweeping until SIGTERM or Ctrl-C, and send alerts."
        )
        parser.add_argument(
            "--interval",
            type=arguments.seconds,
            metavar="DURATION",
            help="The time between sweeps, such as 30s. Defaults to SWEEP_INTERVAL.",
        )
        output.add_format(parser)

    def handle(self, *args: Any, **flags: Any) -> None:
        options = conf.worker_options()
        interval_s = options.sweep_interval_s if flags["interval"] is None else flags["interval"]
        if interval_s <= 0:
            raise CommandError(f"--interval must be a positive number, got {interval_s}.")
        options = replace(options, sweep_interval_s=interval_s)
        storage = db.storage_for_worker(pool_size=2, application_name="belay-sweeper")
        report_worker_errors()
        hooks = replace(project_hooks(), thread_ended=connections.close_all if flags["loop"] else None)
        sweeper = Sweeper(build_services(storage, options, hooks))
        try:
            if flags["loop"]:
                with watch_problems(storage):
                    self._loop(sweeper, interval_s)
                return
            storage.check_schema()
            changed = sweeper.run_once(complete=True)
            ends_at = time.monotonic() + interval_s
            while time.monotonic() < ends_at and (pruned := sweeper.prune_more()):
                changed += pruned
        except (SchemaError, Unavailable) as error:
            raise output.to_command_error(error) from error
        finally:
            storage.close()
        self.write(f"Sweep finished. Rows changed: {changed}", {"changed": changed})

    def _loop(self, sweeper: Sweeper, interval_s: float) -> None:
        signals: list[int] = []
        for number in (signal.SIGTERM, signal.SIGINT):
            # The handler must not take a lock, because the interrupted main thread may hold it.
            signal.signal(number, lambda received, _frame: signals.append(received))
        make_loop = partial(Loop, interval_s=interval_s, log=sweeper_log)
        loops = [
            make_loop("reclaim", sweeper.reclaimer.run_once),
            make_loop("sweep", sweeper.maintain, meanwhile=sweeper.catch_up),
        ]
        orphans = OrphanReaper()
        for loop in loops:
            loop.start()
        while not signals:
            orphans.reap()
            if any(loop.join(0.25) for loop in loops):
                raise CommandError("The sweeper thread stopped unexpectedly.")
        for loop in loops:
            loop.stop()
        for loop in loops:
            loop.join(2.5)
