"""A soak on the journal: its owner dies, and now and then everything does, in the middle of a write.

No other writer than this SDK's knows the store, so jobs come in through its client. The checks read the
inspection index, a SQLite file with the wire tables' columns, once it shows everything.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import random
import shutil
import sqlite3
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, TypeVar

from soak.driver.rows import Effect, Entry, Found, Job, NewJob, Step
from soak.driver.waves import CRON_KIND, CRON_NAME
from soak.workers import ROOT
from tests.unit.journal.reference_codec import Reader, body_of, read_store

T = TypeVar("T")

#: magic, version, type, flags, schema, sequence, payload length, CRC (Store-v2, Record v1)
_RECORD: Final = struct.Struct(">4sBBBBQII")
_HEADER_BYTES: Final = 44
_JSON: Final = ("errors", "wf_deps")
#: The mutation that begins a run (Store-v2, Event v1).
_STARTED: Final = 3


class JournalDoor:
    """Puts jobs and signals in, and reads everything back.

    Args:
        directory: The journal's; its first owner makes the store.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.effects = directory.parent / "effects.jsonl"
        self._ledger: list[Entry] = []
        self._storage: Any = None
        os.environ |= {"DJANGO_SETTINGS_MODULE": "soak.worker.settings", "SOAK_JOURNAL": str(directory)}
        import django

        django.setup()

    @property
    def _store(self) -> Any:
        """The client; a new one after the store was written anew, which has another id."""
        if self._storage is None:
            from django_belay import conf
            from django_belay.db import journal_connection

            options = conf.get().journal
            assert options is not None
            self._storage = journal_connection.remote_store(options)
        return self._storage

    def _do(self, work: Callable[[Any], T], *, for_s: float = 120.0) -> T:
        """Do it, once an owner answers. Everything asked here may be asked again."""
        from django_belay.exceptions import Unavailable

        deadline = time.monotonic() + for_s
        while True:
            try:
                return work(self._store)
            except Unavailable:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)

    def prepare(self) -> None:
        """Make the schedule."""
        from django_belay.storage.base import CronRow

        opts = {"max_attempts": 5}
        cron = CronRow(name=CRON_NAME, expression="* * * * *", kind=CRON_KIND, input={}, opts=opts)
        self._do(lambda store: store.put_cron(cron, now=_now()))

    def insert(self, jobs: Sequence[NewJob]) -> list[int]:
        """The ids of the rows that were inserted, which are in the ledger now."""
        from django_belay.contract import job as contract

        rows = [
            contract.NewJob(
                kind=job.kind,
                queue=job.queue,
                input=job.input,
                max_attempts=job.max_attempts,
                state="held" if job.wf_deps else "ready",
                workflow_id=job.workflow_id,
                wf_name=job.wf_name,
                wf_deps=job.wf_deps,
                unique_key=job.unique_key,
                unique_mode=None if job.unique_key is None else "always",
                budget_usd_micros=job.budget_usd_micros,
            )
            for job in jobs
        ]
        # Under ids of their own: asked again, the journal inserts nothing twice.
        ids = self._do(lambda store: store.reserve_ids(len(rows), now=_now()))
        answers = self._do(lambda store: store.insert_reserved(rows, ids, now=_now()))
        new = [(job, one.job_id) for job, one in zip(jobs, answers, strict=True) if not one.duplicate]
        self._ledger += [Entry(job_id, job.kind, job.expected) for job, job_id in new]
        return [job_id for _, job_id in new]

    def signal(self, job_id: int, name: str, payload: Any) -> None:
        """Deliver a signal to a job's own scope."""
        self._do(lambda store: store.put_signal(f"job:{job_id}", name, payload, to_job=True, now=_now()))

    def stop_schedule(self) -> None:
        """No more slots."""
        self._do(lambda store: store.pause_cron(CRON_NAME, now=_now()))

    def count_open(self) -> int:
        """Jobs that have not ended."""
        return int(self._do(lambda store: store.stats()["jobs_open"]))

    def load(self) -> Found:
        """Everything that is there, once the index shows it."""
        path = f"file:{self.directory / 'index.sqlite3'}?mode=ro"
        deadline = time.monotonic() + 60
        while True:
            mark = self._do(lambda store: store.durable_sequence())  # a compaction begins a new count
            with contextlib.closing(sqlite3.connect(path, uri=True)) as connection:
                connection.row_factory = sqlite3.Row
                shown = connection.execute("SELECT generation, through FROM belay_index").fetchone()
                if shown is not None and shown[0] == mark[0] and shown[1] >= mark[1]:
                    return self._read(connection)
            if time.monotonic() > deadline:
                raise TimeoutError(f"the index shows {tuple(shown or ())}, the store is at {mark}")
            time.sleep(0.1)

    def _read(self, connection: sqlite3.Connection) -> Found:
        names = list(Job.__slots__)  # type: ignore[attr-defined]
        jobs = {}
        for row in connection.execute(f"SELECT {', '.join(names)} FROM belay_jobs"):
            cells = dict(row)
            for name in _JSON:
                cells[name] = json.loads(cells[name])
            jobs[row["id"]] = Job(**cells)
        steps = [Step(*row) for row in connection.execute("SELECT job_id, name, usd_micros FROM belay_steps")]
        watcher = self._read_history()
        lines = self.effects.read_text().splitlines() if self.effects.exists() else []
        return Found(
            jobs=jobs,
            steps=steps,
            effects=[Effect(*json.loads(line)) for line in lines],
            ledger=self._ledger,
            leases=watcher.leases,
            releases=watcher.releases,
        )

    def _read_history(self) -> _Watcher:
        """What no SDK may do, found by the format's description alone, not by the SDK's reader."""
        for _ in range(5):
            watcher = _Watcher()
            with contextlib.suppress(AssertionError, struct.error, IndexError):
                read_store(self.directory / "store", watcher)
                return watcher
            time.sleep(1)  # its owner lives, and may have been writing
        watcher.leases.append("an independent reader cannot read the store")
        return watcher

    # -- trouble ------------------------------------------------------------

    def owner(self) -> int | None:
        """The process that owns the store, as its socket tells it."""
        from django_belay.storage.journal.rpc.directory import JournalDirectory

        return JournalDirectory(self.directory).find_owner()

    def kill_owner(self, *, with_scribe: bool = False) -> bool:
        """SIGKILL whoever owns the store; whether there was one."""
        import psutil

        pid = self.owner()
        if pid is None or pid == os.getpid():
            return False
        with contextlib.suppress(psutil.NoSuchProcess):
            family = psutil.Process(pid).children(recursive=True) if with_scribe else []
            for process in (psutil.Process(pid), *family):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
        return True

    def cut_power(self, chance: random.Random) -> str:
        """What a power cut leaves, with everybody dead: all that was synced, and perhaps the beginning of one
        more record. A torn store is refused, and salvaged into a new one as an operator would."""
        self._storage = None
        self._end_owners()
        if chance.random() < 0.4:
            return "a power cut between two writes"
        segment = max(
            self.directory.glob("store/epochs/e-*/segments/*.tay"), key=lambda path: path.stat().st_mtime
        )
        torn = _torn_record(segment, chance)
        with segment.open("ab") as file:
            file.write(torn)
        self._salvage(torn)
        return "a power cut within a write, salvaged"

    def _end_owners(self) -> None:
        """SIGKILL who owns the store and who stands in line for it, until nobody has its lock."""
        import psutil

        with (self.directory / "store/.tay-owner.lock").open() as lock:
            while True:
                for process in psutil.process_iter(["cmdline"]):
                    if str(self.directory) in (process.info["cmdline"] or ()):
                        with contextlib.suppress(psutil.NoSuchProcess):
                            process.kill()
                self.kill_owner(with_scribe=True)
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return
                time.sleep(0.05)

    def _salvage(self, torn: bytes) -> None:
        store, anew = self.directory / "store", self.directory / "anew"
        found = _journal_command("verify", str(store), "--format", "json")
        told = json.loads(found.stdout)
        if found.returncode != 1 or told["kind"] != "incomplete_tail":
            raise AssertionError(f"{len(torn)} bytes of a record were not noticed: {told}")
        done = _journal_command("salvage", str(store), str(anew), "--validated-filesystem")
        if done.returncode:
            raise AssertionError(f"not salvaged: {done.stdout} {done.stderr}")
        shutil.rmtree(store)
        anew.rename(store)

    def verify(self) -> str:
        """What ``belay_journal verify`` says of the store at the end, with nobody owning it."""
        self.close()
        self._end_owners()
        return _journal_command("verify", str(self.directory / "store"), "--format", "json").stdout

    def close(self) -> None:
        """Hang up."""
        if self._storage is not None:
            self._storage.close()
            self._storage = None


class _Watcher(Reader):
    """Follows a store's records, and notes where one lease takes the place of another while the job runs, and
    where a member of a workflow is let go before its dependencies have succeeded."""

    def __init__(self) -> None:
        super().__init__()
        self.leases: list[str] = []
        self.releases: list[str] = []

    def _operation(self, body: dict[str, Any]) -> None:
        ids = [bytes.fromhex(name) for name in body_of(body["effects"]).get("jobs", {})]
        before = {job_id: self.extended[job_id][1] for job_id in ids if job_id in self.extended}
        super()._operation(body)
        for job_id, was in before.items():
            now = self.extended.get(job_id, (0, {"state": None}))[1]
            if was["state"] == now["state"] == "running" and _lease(was) != _lease(now):
                self.leases.append(f"job {now['id']} went from {_lease(was)} to {_lease(now)} while it ran")
            if was["state"] == "held" and now["state"] == "ready":
                self._look_at_release(now)

    def _look_at_release(self, member: dict[str, Any]) -> None:
        for _, row in self.extended.values():
            if (
                row["workflow_id"] == member["workflow_id"]
                and row["wf_name"] in member["wf_deps"]
                and row["state"] != "succeeded"
            ):
                self.releases.append(
                    f"job {member['id']} was let go while {row['wf_name']!r} was {row['state']}"
                )

    def _change(self, job_id: bytes, change: int, before: int, at: int, body: dict[str, Any]) -> None:
        if change == _STARTED and self.jobs[job_id]["state"] == "executing":
            self.leases.append(f"job {job_id.hex()} was started while it ran")
        super()._change(job_id, change, before, at, body)


def _lease(row: dict[str, Any]) -> tuple[str | None, int]:
    return row["leased_by"], row["attempt"]


def _now() -> datetime:
    return datetime.now(UTC)


def _torn_record(segment: Path, chance: random.Random) -> bytes:
    """The beginning of a record that could follow the last one of a segment."""
    data = segment.read_bytes()
    at, sequence = _HEADER_BYTES, struct.unpack_from(">Q", data, 16)[0]
    while at < len(data):
        *_, sequence, size, _ = _RECORD.unpack_from(data, at)
        sequence += 1
        at += _RECORD.size + size + 4
    from crc32c import crc32c

    payload = chance.randbytes(chance.randrange(1, 5000))
    head = _RECORD.pack(b"TAY\0", 1, 8, 0, 1, sequence, len(payload), 0)[:20]
    whole = head + struct.pack(">I", crc32c(head)) + payload
    return whole[: chance.randrange(1, len(whole))]


def _journal_command(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "django", "belay_journal", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
