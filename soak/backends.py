"""Setup and fault injection for each storage backend."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from psycopg.conninfo import make_conninfo

from django_belay.testing.postgres import find_postgres
from soak.database import fresh_database
from soak.driver.checks import CheckResult
from soak.driver.postgres import PostgresDriver
from soak.journal import JournalDriver
from soak.plan import Events, Plan
from soak.proxy import Proxy, dial
from soak.workers import ROOT, WorkerPool


def migrate(dsn: str) -> None:
    environment = {**os.environ, "DATABASE_URL": dsn, "DJANGO_SETTINGS_MODULE": "soak.worker.settings"}
    command = [sys.executable, "-m", "django", "belay_migrate"]
    subprocess.run(command, cwd=ROOT, env=environment, check=True, stdout=subprocess.DEVNULL)


class PostgresBackend:
    """A temporary PostgreSQL database that workers reach through a fault-injecting proxy."""

    has_transactions = True
    notes: tuple[str, ...] = ()

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._stack = ExitStack()
        self._server = self._stack.enter_context(find_postgres())
        database = self._stack.enter_context(fresh_database(self._server, "belay_soak"))
        dsn = database.dsn
        self._proxy = Proxy(lambda: dial(database.parameters))
        proxy_dsn = make_conninfo(dsn, host="127.0.0.1", port=str(self._proxy.port))
        self.environment = {"DATABASE_URL": replace(database, dsn=proxy_dsn).url}
        migrate(dsn)
        self.driver = PostgresDriver(dsn)
        self.driver.prepare()
        self.name = f"PostgreSQL {self.driver.version()}"

    def inject_faults(self, events: Events, workers: WorkerPool, plan: Plan) -> None:
        if self._server.can_restart and events.is_due("restart", plan.restart_s):
            self._server.restart("immediate")
            events.record("Server restarted without a checkpoint")
        if events.is_due("cut", plan.cut_s):
            events.record(
                "Connection terminated by the server", self.driver.cut_connections(0.5, self._rng.random)
            )
        if events.is_due("network", plan.network_s):
            events.record(self._inject_network_fault())

    def _inject_network_fault(self) -> str:
        seconds = self._rng.uniform(2, 12)
        match self._rng.randrange(4):
            case 0:
                self._proxy.stall(seconds)
                return "Network stalled"
            case 1:
                self._proxy.slow(seconds)
                return "Network slowed"
            case 2:
                # Some connections stay half open for an hour, so only a job's timeout can stop its query.
                self._proxy.leave_half_open(seconds if self._rng.random() < 0.7 else 3600)
                return "Connections left half open"
        self._proxy.reset()
        return "Connections reset"

    def run_final_checks(self) -> list[CheckResult]:
        return []

    def close(self) -> None:
        """Stop the proxy, drop the database, and stop the server if this run started it."""
        self._proxy.close()
        self.driver.close()
        self._stack.close()


class JournalBackend:
    """A journal that is subjected to owner kills and simulated power failures."""

    name = "journal (Store-v2), durability sync"
    has_transactions = False
    notes: tuple[str, ...] = ()

    def __init__(self, directory: Path, rng: random.Random) -> None:
        self._rng = rng
        self.driver = JournalDriver(directory / "belay")
        self.environment = {
            "SOAK_JOURNAL": str(self.driver.directory),
            "SOAK_EFFECTS": str(self.driver.effects),
        }
        self.driver.prepare()

    def inject_faults(self, events: Events, workers: WorkerPool, plan: Plan) -> None:
        if events.is_due("restart", plan.restart_s / 4) and self.driver.kill_owner():
            events.record("Journal owner killed")
        if events.is_due("power", plan.power_s):
            workers.kill_all()
            events.record(self.driver.cut_power(self._rng))

    def run_final_checks(self) -> list[CheckResult]:
        output = self.driver.verify().strip()
        self.notes = ("", "Final output of `belay_journal verify`:", "", "```", output, "```")
        return [CheckResult("verify", 1, [] if json.loads(output)["ok"] else [output])]
