"""Journal owner subprocesses, and clients that record which of their writes were confirmed."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Succeeded
from django_belay.storage.base import Ack, Applied, ClaimRound, Demand, NewStep
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.connector import Connector
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.rpc.handshake import DEFAULT_WRITE_SETTINGS, WriteSettings
from tests.prerequisites import ROOT

from .waiting import wait_until

SERVE = Path(__file__).with_name("serve_owner.py")
LEASE = timedelta(seconds=30)


class Owners:
    """Starts and tracks the owner processes of one journal directory."""

    def __init__(
        self, directory: Path, *, durability: str = "write", idle_exit_s: float = 60.0, **options: object
    ) -> None:
        self.journal_dir = JournalDirectory(directory)
        self._command = [
            sys.executable, str(SERVE), str(directory), durability, str(idle_exit_s), json.dumps(options),
        ]  # fmt: skip
        self.processes: list[subprocess.Popen[bytes]] = []
        self._lock = threading.Lock()

    def start(self) -> subprocess.Popen[bytes]:
        """Start an owner without waiting for it to accept connections.

        Return its process, so that a client does not start a second owner while this one is slow to start.
        """
        log = self.journal_dir.open_log()
        process = subprocess.Popen(
            self._command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )  # fmt: skip
        os.close(log)
        with self._lock:
            for previous in self.processes:
                previous.poll()
            self.processes.append(process)
        return process

    @property
    def started(self) -> int:
        return len(self.processes)

    def connect(
        self,
        *,
        connections: int = 2,
        timeout_s: float = 30.0,
        write_settings: WriteSettings = DEFAULT_WRITE_SETTINGS,
    ) -> RemoteStore:
        """Return a new client that starts an owner on demand."""
        return RemoteStore(
            Connector(self.journal_dir, start=self.start),
            connections=connections,
            timeout_s=timeout_s,
            write_settings=write_settings,
        )

    def pid(self) -> int:
        """Wait until an owner accepts connections, and return its process ID."""
        wait_until(self.journal_dir.has_owner)
        pid = self.journal_dir.find_owner()
        assert pid is not None
        return pid

    def kill(self, number: int = signal.SIGKILL) -> int:
        """Send a signal to the owner and return its process ID."""
        pid = self.pid()
        os.kill(pid, number)
        return pid

    def wait_for_exit(self, pid: int) -> int:
        """Wait for an owner to exit and return its exit code."""
        [process] = [process for process in self.processes if process.pid == pid]
        return process.wait(timeout=30)

    def log(self) -> str:
        return self.journal_dir.log.read_text()

    def stop(self) -> None:
        """Terminate the owners that are still running."""
        for process in self.processes:
            if process.poll() is None:
                process.terminate()
        for process in self.processes:
            try:
                process.wait(timeout=20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextlib.contextmanager
def managed_owners(directory: Path, **options: object) -> Iterator[Owners]:
    owners = Owners(directory, **options)  # type: ignore[arg-type]
    try:
        yield owners
    finally:
        owners.stop()


@dataclass(slots=True)
class ConfirmedWrites:
    """The writes that were confirmed to a client and must survive any crash."""

    inserted: list[int] = field(default_factory=list)
    finished: dict[int, bytes] = field(default_factory=dict)
    followed: list[int] = field(default_factory=list)
    events: list[int] = field(default_factory=list)
    tokens: int = 0
    debits: int = 0


class Client(threading.Thread):
    """A thread that sends random requests continuously over its own connection.

    Attributes:
        done: The number of completed operations.
        error: The exception that stopped the thread, if any.
    """

    def __init__(self, owners: Owners, number: int, seed: int) -> None:
        super().__init__(name=f"client-{number}", daemon=True)
        self.confirmed = ConfirmedWrites()
        self.error: BaseException | None = None
        self.number = number
        self.done = 0
        self._store = owners.connect()
        self._rng = random.Random(seed * 1000 + number)
        self._queue = f"queue-{number}"
        self._stopping = threading.Event()
        self._unpaused = threading.Event()
        self._unpaused.set()
        self._idle = threading.Event()

    def run(self) -> None:
        try:
            now = datetime.now(UTC)
            [own_job_id] = self._store.insert_jobs([NewJob(kind="own", queue="own", priority=1)], now=now)
            self.own_job_id = own_job_id.job_id
            while not self._stopping.is_set():
                if not self._unpaused.is_set():
                    self._idle.set()
                    self._unpaused.wait()
                    self._idle.clear()
                    continue  # stop() also ends a pause.
                self._rng.choice([self._insert, self._work, self._work, self._append_event, self._spend])()
                self.done += 1
        except BaseException as error:
            self.error = error
        finally:
            self._idle.set()
            self._store.close()

    def pause(self) -> None:
        """Pause the client and wait for its current operation to finish."""
        self._unpaused.clear()
        self._idle.wait(timeout=60)

    def resume(self) -> None:
        self._unpaused.set()

    def stop(self) -> None:
        self._stopping.set()
        self._unpaused.set()
        self.join(timeout=60)
        assert not self.is_alive()

    def _insert(self) -> None:
        jobs = [NewJob(kind="k", queue=self._queue) for _ in range(self._rng.randrange(1, 4))]
        for inserted in self._store.insert_jobs(jobs, now=datetime.now(UTC)):
            assert not inserted.duplicate
            self.confirmed.inserted.append(inserted.job_id)

    def _work(self) -> None:
        now = datetime.now(UTC)
        round_ = ClaimRound(leased_by=f"{self.name}:{self.done}", lease_until=now + LEASE)
        claimed = self._store.claim(round_, demands=[Demand(queue=self._queue, take=2)], now=now)
        for job in claimed.jobs:
            result = f'"{self.name} {self.done}"'.encode()
            following = (NewJob(kind="following", input={"after": job.id}),) * self._rng.randrange(2)
            ack = Ack(lease=Lease.from_job(job), outcome=Succeeded(result), enqueue=following)
            response = self._store.ack(ack, now=datetime.now(UTC))
            assert isinstance(response, Applied), response
            assert job.id not in self.confirmed.finished
            self.confirmed.finished[job.id] = result
            self.confirmed.followed += [job.id] * len(following)

    def _append_event(self) -> None:
        number = len(self.confirmed.events) + 1
        seq = self._store.append_event(self.own_job_id, {"n": number}, now=datetime.now(UTC))
        assert seq == number, (seq, number)
        self.confirmed.events.append(number)

    def _spend(self) -> None:
        tokens = self._rng.randrange(1, 10)
        if self._rng.random() < 0.5:
            step = NewStep(name="s", value=b"1", tokens=tokens)
            self._store.put_step(self.own_job_id, step, now=datetime.now(UTC))
            self.confirmed.tokens += tokens
        else:
            bucket = f"bucket-{self.number}"
            self._store.debit_counters([(bucket, 10**9, tokens)], now=datetime.now(UTC))
            self.confirmed.debits += tokens
