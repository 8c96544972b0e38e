"""A new database and working directory for each measurement, copied from a template."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import uuid4

import psutil
import psycopg
from psycopg import sql

from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from soak.bench.peers import servers
from soak.bench.peers.drivers import probe
from soak.bench.peers.servers import HOST, MeasurementError
from soak.bench.peers.systems import CELERY, DRIVERS, JOURNAL, System
from soak.bench.site import ROOT
from soak.distance import Distance
from soak.proxy import dial

DISTANCE_MS = 2
DISTANT, PERSISTENT = f", {DISTANCE_MS} ms away", ", persistent connections"
LIMITS: Mapping[str, Mapping[str, Any]] = {
    "": {},
    "global": {"global_limit": 10},
    "tenant": {"global_limit": probe.TENANT_LIMIT, "partition": ["input", "tenant"]},
}


@dataclass(frozen=True)
class Case:
    """A system and its workload."""

    system: System
    job: str = "noop"
    concurrency: int = 10
    processes: int = 1
    backlog: int = 30_000
    limit: str = ""  # A key of LIMITS. Each peer's driver translates it.
    is_distant: bool = False
    is_persistent: bool = False

    @property
    def label(self) -> str:
        return self.system.name + DISTANT * self.is_distant + PERSISTENT * self.is_persistent

    @property
    def ticks_per_job(self) -> int:
        return probe.STEPS if self.job in ("steps", "keyed_steps") else 1

    @property
    def needs_redis(self) -> bool:
        return self.system is CELERY or self.job == "typical"

    @property
    def template(self) -> tuple[str, str, int]:
        """Return a key that is equal for cases that start from the same stored data."""
        return self.system.name, self.job, self.backlog


@dataclass
class Deployment:
    """A case's storage and running processes."""

    case: Case
    python: Path
    directory: Path
    environment: dict[str, str]
    connection: psycopg.Connection[Any]
    cleanup: ExitStack
    proxies: list[Distance]
    processes: list[psutil.Popen] = field(default_factory=list)

    def call(self, function: str, *arguments: object, timeout: float = 180) -> Any:
        """Call a function of the system's driver in a new process and return its result."""
        command = [
            str(self.python),
            "-m",
            DRIVERS,
            self.case.system.driver,
            function,
            *map(json.dumps, arguments),
        ]
        with (self.directory / "log").open("a") as log:
            output = subprocess.check_output(
                command, cwd=self.directory, env=self.environment, stderr=log, timeout=timeout
            )
        return json.loads(output.splitlines()[-1])

    def start(self, arguments: str) -> None:
        command = [str(self.python), "-m", *arguments.split()]
        self.processes.append(
            self.cleanup.enter_context(servers.background(command, self.directory, self.environment))
        )

    def start_workers(self) -> None:
        """Start the workers. If there is a backlog, block them until every process has its first job."""
        case, command = self.case, self.case.system.worker
        with (self.directory / probe.GATE).open("w") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            for _ in range(1 if "{processes}" in command else case.processes):
                self.start(command.format(concurrency=case.concurrency, processes=case.processes))
            if case.backlog:
                servers.wait_until(lambda: len(self.counters()) == case.processes, "the workers to start")
            elif case.system is JOURNAL:  # Otherwise a client could start an owner of its own.
                servers.wait_until(
                    JournalDirectory(self.directory / "journal").has_owner, "the journal owner"
                )

    def counters(self) -> dict[int, int]:
        counters = probe.read_counters(self.directory)
        if len(counters) > self.case.processes or any(
            process.poll() is not None for process in self.processes
        ):
            raise MeasurementError("A process exited during the measurement.")
        return counters

    def count(self, query: str) -> int:
        return int(self.connection.execute(query).fetchall()[0][0])

    def count_succeeded(self) -> int:
        if self.case.system is not JOURNAL:
            return self.count(self.case.system.succeeded_sql)
        # A journal does not count its succeeded jobs. They are those that ran, less the unacked and the failed.
        directory = JournalDirectory(self.directory / "journal")
        with closing(RemoteStore(Connector(directory, start=None))) as store:
            queues = store.queue_stats(now=datetime.now(UTC))
        ran = sum(self.counters().values()) // self.case.ticks_per_job
        return ran - sum(queue.running + queue.scheduled + queue.failed for queue in queues)


@dataclass
class Testbed:
    """The PostgreSQL server, interpreters and templates that all measurements share."""

    port: int
    directory: Path
    interpreters: Mapping[str, Path]
    python_path: str = str(ROOT)
    templates: dict[tuple[str, str, int], Future[str]] = field(default_factory=dict)

    def dsn(self, database: str = "postgres", port: int | None = None) -> str:
        return f"postgresql://postgres@{HOST}:{port or self.port}/{database}"

    def build_templates(self, cases: Iterable[Case]) -> Iterator[tuple[int, int]]:
        """Build the cases' templates and yield how many of how many are done. ``deploy()`` raises any errors."""
        executor = ThreadPoolExecutor(min(4, (os.cpu_count() or 1) + 1))
        try:
            for case in sorted(cases, key=lambda case: -case.backlog):
                if case.template not in self.templates:
                    self.templates[case.template] = executor.submit(self._build_template, case)
            for number, _ in enumerate(as_completed(self.templates.values()), 1):
                yield number, len(self.templates)
        finally:
            executor.shutdown(cancel_futures=True)

    @contextmanager
    def deploy(self, case: Case) -> Iterator[Deployment]:
        template = self.templates[case.template].result()
        name = uuid4().hex[:8]
        skip = shutil.ignore_patterns("log", "run")
        shutil.copytree(self.directory / template, self.directory / name, ignore=skip)
        # FILE_COPY ends with a checkpoint, so no writes are left over for the measurement.
        self._execute("CREATE DATABASE {} TEMPLATE {} STRATEGY FILE_COPY", name, template)
        try:
            with self._open(case, name) as deployment:
                yield deployment
        finally:
            self._execute("DROP DATABASE {} WITH (FORCE)", name)
            shutil.rmtree(self.directory / name, ignore_errors=True)

    def _build_template(self, case: Case) -> str:
        case = replace(case, is_distant=False)
        name = uuid4().hex[:8]
        (self.directory / name).mkdir()
        self._execute("CREATE DATABASE {}", name)
        with self._open(case, name, is_template=True) as deployment:
            deployment.call("fill", case.job, case.backlog, timeout=420)
            # Like autovacuum, skip empty tables: their statistics would mislead the planner.
            used = "SELECT schemaname, relname FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 0"
            for table in deployment.connection.execute(used).fetchall():
                deployment.connection.execute(sql.SQL("VACUUM ANALYZE {}").format(sql.Identifier(*table)))
        return name

    @contextmanager
    def _open(self, case: Case, name: str, *, is_template: bool = False) -> Iterator[Deployment]:
        system, directory = case.system, self.directory / name
        (directory / "log").touch()
        proxies: list[Distance] = []
        with ExitStack() as cleanup:

            def reach(port: int) -> int:
                """Return the port through which the system reaches a server."""
                if not case.is_distant:
                    return port
                proxy = Distance(lambda: dial({"host": HOST, "port": port}), DISTANCE_MS / 1000)
                proxies.append(cleanup.enter_context(proxy))
                return proxy.port

            port = reach(self.port)
            # Inherit no variables that could configure a system or point it at another server.
            environment = {"PATH": os.environ["PATH"], "PYTHONPATH": self.python_path}
            environment |= {"BENCH_DSN": self.dsn(name, port), "BENCH_LIMIT": case.limit}
            if case.needs_redis:
                redis_port = cleanup.enter_context(servers.redis(directory, save=is_template))
                environment["BENCH_REDIS"] = f"redis://{HOST}:{reach(redis_port)}"
            if system.apps is not None:
                settings = self._settings(case, name, port)
                if case.job == "typical":
                    settings |= _configure_cache_and_logging(environment["BENCH_REDIS"])
                environment["DJANGO_SETTINGS_MODULE"] = f"{DRIVERS}.settings"
                environment["BENCH_SETTINGS"] = json.dumps(settings)
            if system is JOURNAL:
                cleanup.callback(_stop_owner, JournalDirectory(directory / "journal"))
            connection = cleanup.enter_context(psycopg.connect(self.dsn(name), autocommit=True))
            try:
                yield Deployment(
                    case, self.interpreters[system.name], directory, environment, connection, cleanup, proxies
                )
            except Exception as error:
                error.add_note((directory / "log").read_text(errors="replace")[-3000:])
                raise

    def _settings(self, case: Case, name: str, port: int) -> dict[str, Any]:
        system = case.system
        database = {"HOST": HOST, "PORT": port, "USER": "postgres", "NAME": name}
        database["CONN_MAX_AGE"] = None if case.is_persistent else 0
        queues = {"default": {"limit": case.concurrency, **LIMITS[case.limit]}}
        belay = {"QUEUES": queues, **system.settings.get("BELAY", {})}
        if system is JOURNAL:
            options = {"directory": str(self.directory / name / "journal"), "validated_filesystem": True}
            belay["STORAGE"] = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
        return {
            "DATABASES": {"default": {"ENGINE": "django.db.backends.postgresql", **database}},
            "INSTALLED_APPS": [*(system.apps or ()), DRIVERS],
            **system.settings,
            "BELAY": belay,
        }

    def _execute(self, statement: str, *names: str) -> None:
        with psycopg.connect(self.dsn(), autocommit=True) as connection:
            connection.execute(sql.SQL(statement).format(*map(sql.Identifier, names)))


def _configure_cache_and_logging(redis: str) -> dict[str, Any]:
    return {
        "CACHES": {
            "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{redis}/1"}
        },
        "LOGGING": {
            "version": 1,
            "disable_existing_loggers": False,
            "formatters": {"line": {"format": "%(asctime)s %(levelname)s %(name)s %(message)s"}},
            "handlers": {
                "file": {"class": "logging.FileHandler", "filename": probe.LINES, "formatter": "line"}
            },
            "loggers": {DRIVERS: {"handlers": ["file"], "level": "INFO", "propagate": False}},
        },
    }


def _stop_owner(journal: JournalDirectory) -> None:
    """Stop the background owner that a client started, if any."""
    if (pid := journal.find_owner()) is not None:
        with suppress(psutil.NoSuchProcess):
            psutil.Process(pid).terminate()
        servers.wait_until(lambda: not journal.has_owner(), "the journal owner to exit")
