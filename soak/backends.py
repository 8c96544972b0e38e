"""Setup and fault injection for each storage backend."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from psycopg.conninfo import make_conninfo

from django_belay.testing.postgres import find_postgres
from soak.backlog import Backlog
from soak.database import fresh_database
from soak.driver.checks import CheckResult
from soak.driver.postgres import PostgresDriver
from soak.driver.repeats import Period
from soak.driver.rows import Fault
from soak.journal import JournalDriver
from soak.owners import find_owner, kill_all_owners, kill_owner
from soak.plan import Events, Plan
from soak.proxy import Proxy, dial
from soak.web.calls import audit_calls
from soak.web.server import Response, Site, find_outages
from soak.web.traffic import Traffic
from soak.workers import ROOT, WorkerPool

#: The fraction of the site's calls whose process is killed.
KILL_SHARE = 0.07
#: The number of compactions that a run needs, unless it lasts fewer minutes than this.
MIN_COMPACTIONS = 3


def migrate(dsn: str) -> None:
    environment = {**os.environ, "DATABASE_URL": dsn, "DJANGO_SETTINGS_MODULE": "soak.worker.settings"}
    command = [sys.executable, "-m", "django", "belay_migrate"]
    subprocess.run(command, cwd=ROOT, env=environment, check=True, stdout=subprocess.DEVNULL)


class PostgresBackend:
    """A temporary PostgreSQL database that workers reach through a fault-injecting proxy."""

    has_transactions = True
    notes: tuple[str, ...] = ()
    ownerless: tuple[Period, ...] = ()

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
        self._backlog = Backlog(self.driver.count_unfinished)

    def inject_faults(self, events: Events, workers: WorkerPool, plan: Plan) -> None:
        self._backlog.poll(events)
        start = time.time()
        if self._server.can_restart and events.is_due("restart", plan.restart_s):
            self._server.restart("immediate")
            events.record_fault("Server restarted without a checkpoint", start)
        if events.is_due("cut", plan.cut_s):
            count = self.driver.cut_connections(0.5, self._rng.random)
            events.record_fault("Connection terminated by the server", start, count)
        if events.is_due("network", plan.network_s):
            self._inject_network_fault(events, workers)

    def _inject_network_fault(self, events: Events, workers: WorkerPool) -> None:
        start, seconds = time.time(), self._rng.uniform(2, 12)
        match self._rng.randrange(4):
            case 0:
                self._proxy.stall(seconds)
                fault = Fault("Network stalled", start, time.time() + seconds)
            case 1:
                self._proxy.slow(seconds)
                events.record("Network slowed")  # This is no reason to repeat anything.
                return
            case 2:
                # Some connections stay half open for an hour, so only a job's timeout can stop its query.
                seconds = seconds if self._rng.random() < 0.7 else 3600
                self._proxy.leave_half_open(seconds)
                fault = Fault("Connections left half open", start, time.time() + seconds, workers.running)
            case _:
                self._proxy.reset()
                fault = Fault("Connections reset", start, time.time())
        events.record(fault.label)
        events.faults.append(fault)

    def finish(self, events: Events, pauses: list[float]) -> list[float]:
        return pauses

    def run_final_checks(self) -> list[CheckResult]:
        self.notes = (self._backlog.describe(),)
        return [self._backlog.check()]

    def close(self) -> None:
        """Stop the proxy, drop the database, and stop the server if this run started it."""
        self._proxy.close()
        self.driver.close()
        self._stack.close()


class JournalBackend:
    """A journal and a site that are subjected to kills, compactions and simulated power failures."""

    name = "journal (Store-v2), durability sync"
    has_transactions = False
    notes: tuple[str, ...] = ()
    ownerless: tuple[Period, ...] = ()

    def __init__(self, directory: Path, rng: random.Random, plan: Plan) -> None:
        self._directory = directory
        self._journal = directory / "belay"
        self._rng = rng
        self._outage_s = plan.outage_s
        self._min_compactions = min(MIN_COMPACTIONS, int(plan.minutes))
        effects = directory / "effects.jsonl"
        self.environment = {
            "DJANGO_SETTINGS_MODULE": "soak.worker.settings",
            "SOAK_JOURNAL": str(self._journal),
            "SOAK_EFFECTS": str(effects),
        }
        self._site = Site(directory, self.environment)
        self._traffic = Traffic(self._site, random.Random(rng.random()), kill_share=KILL_SHARE)
        self.driver = JournalDriver(self._journal, self._site, effects)
        self._powerless_s = 0.0
        try:
            self.driver.prepare()
            self._start_site()
        except BaseException:
            self.close()
            raise

    def _start_site(self) -> None:
        self._site.start()
        self._traffic.start()
        self._polled_at = time.monotonic()

    def inject_faults(self, events: Events, workers: WorkerPool, plan: Plan) -> None:
        if (elapsed_s := time.monotonic() - self._polled_at) > 0.2:
            self._polled_at += elapsed_s
            self.driver.archive.poll()
            if find_owner(self._journal) is None:
                self.ownerless += ((time.time() - elapsed_s, time.time()),)
                # Otherwise, no owner would live long enough to open a large store and catch up.
                events.postpone(2 * elapsed_s)
        if events.is_due("restart", plan.restart_s / 4) and (owner := find_owner(self._journal)):
            workers.note_stop(owner)  # By default, the owner is a worker's supervisor.
            events.record("Journal owner killed", kill_owner(self._journal))
        if events.is_due("power", plan.power_s):
            cut_at = time.monotonic()
            self._site.kill()
            workers.kill_all()
            self._traffic.stop()
            events.record(self.driver.cut_power(self._rng))
            self._start_site()
            self._powerless_s += time.monotonic() - cut_at

    def finish(self, events: Events, pauses: list[float]) -> list[float]:
        self._traffic.stop()
        self._site.request("close")
        self.driver.cancelled = {call.target for call in self._traffic.calls if call.action == "cancel"}
        for call, response in self._traffic.calls.items():
            if call.kill and response.was_killed:
                events.record(f"Web process killed {call.kill}")
        return find_outages(filter(self._is_outage, self._site.responses), self._outage_s)

    def _is_outage(self, response: Response) -> bool:
        """A page that reads a job may wait for a busy owner, but must not fail."""
        return response.is_error or (response.duration_s > self._outage_s and response.page != "status")

    def run_final_checks(self) -> list[CheckResult]:
        output = self.driver.verify().strip()
        responses, calls = self._site.responses, self._traffic.calls
        compactions = self.driver.archive.compactions
        reads_s = [response.duration_s for response in responses if response.page == "status"]
        others_s = [response.duration_s for response in responses if response.page != "status"]
        self.notes = (
            "",
            f"Requests: {len(responses):,}, slowest read of a job: {max(reads_s, default=0):.2f} s, "
            f"slowest other request: {max(others_s):.2f} s. "
            f"Calls: {len(calls):,}, rollbacks: {sum(call.rolls_back for call in calls):,}. Compactions: {compactions}.",
            f"The site ran without an owner for {sum(end - start for start, end in self.ownerless):.0f} s. "
            f"Power failures and salvage stopped it for {self._powerless_s:.0f} s.",
            *("", "Final output of `belay_journal verify`:", "", "```", output, "```"),
        )
        failures = [
            f"/{response.page} returned {response.status} after {response.duration_s:.2f} s, "
            f"{response.started_at - responses[0].started_at:.0f} s into the run"
            for response in responses
            if self._is_outage(response)
        ]
        too_few = f"{compactions} compactions finished, expected at least {self._min_compactions}"
        return [
            CheckResult("verify", 1, [] if json.loads(output)["ok"] else [output]),
            CheckResult("calls-once", len(calls), audit_calls(self._directory, calls).describe()),
            CheckResult("no-outage", len(responses), failures),
            CheckResult("compactions", 1, [too_few] if compactions < self._min_compactions else []),
        ]

    def close(self) -> None:
        self._site.close()
        self._traffic.stop()
        self.driver.close()
        kill_all_owners(self._journal)
