"""The soak driver for the journal, with owner kills and simulated power failures.

Jobs and signals go through the pages of a Django site. The checks read the inspection index, a SQLite
database with the same columns as the contract's tables.
"""

from __future__ import annotations

import contextlib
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
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, TypeVar

from soak.driver.rows import Effect, Job, LedgerEntry, NewJob, Snapshot, Step, read_effects
from soak.driver.waves import CRON_KIND, CRON_NAME
from soak.generations import Archive
from soak.owners import kill_all_owners
from soak.reference_codec import Reader, parse_body, read_store
from soak.web.calls import read_rows
from soak.web.server import Site
from soak.workers import ROOT

T = TypeVar("T")

#: How long an owner may take to open the store, or to rebuild its index.
TIMEOUT_S: Final = 600.0
#: magic, version, type, flags, schema, sequence, payload length, CRC (Store-v2, Record v1)
_RECORD: Final = struct.Struct(">4sBBBBQII")
_HEADER_BYTES: Final = 44
_JSON: Final = ("errors", "wf_deps")
#: The mutation type that starts an attempt (Store-v2, Event v1).
_STARTED: Final = 3


class JournalDriver:
    """Insert jobs and signals through the site, and read the results from the journal.

    Args:
        directory: The journal directory. The first owner creates the store in it.
    """

    def __init__(self, directory: Path, site: Site, effects: Path) -> None:
        self.directory = directory
        self.archive = Archive(directory / "store", directory.parent / "generations")
        #: The IDs of the jobs that the site was asked to cancel.
        self.cancelled: set[int] = set()
        self._site = site
        self._effects = effects
        self._ledger: list[LedgerEntry] = []
        self._keyed: dict[tuple[str | None, ...], NewJob] = {}
        self._storage: Any = None
        os.environ |= {"DJANGO_SETTINGS_MODULE": "soak.worker.settings", "SOAK_JOURNAL": str(directory)}
        import django

        django.setup()

    @property
    def _store(self) -> Any:
        """The RPC client. It is recreated after a power failure, because salvage changes the store's ID."""
        if self._storage is None:
            from django_belay import conf
            from django_belay.db import journal_connection
            from django_belay.db.store_client import StoreClient

            options = conf.get().journal
            assert options is not None
            self._storage = StoreClient(journal_connection.WaitForOwner(options))
        return self._storage

    def _retry(self, work: Callable[[Any], T], *, timeout_s: float = TIMEOUT_S) -> T:
        """Call ``work`` with the client, retrying while the journal is unavailable. It must be idempotent."""
        from django_belay.exceptions import Unavailable

        deadline = time.monotonic() + timeout_s
        while True:
            try:
                return work(self._store)
            except Unavailable:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)

    def prepare(self) -> None:
        """Create the schedule."""
        from django_belay.storage.base import CronRow

        opts = {"max_attempts": 5}
        cron = CronRow(name=CRON_NAME, expression="* * * * *", kind=CRON_KIND, input={}, opts=opts)
        self._retry(lambda store: store.put_cron(cron, now=_now()))

    def insert(self, jobs: Sequence[NewJob]) -> list[int]:
        """Insert jobs in one transaction, add them to the ledger, and return the IDs that are known at once."""
        response = self._site.request("insert", rows=[asdict(job) for job in jobs])
        if response.is_error:  # This fails the outage check.
            return []
        ids: list[int] = response.value
        if ids:
            self._ledger += [
                LedgerEntry(pk, job.kind, job.expected) for job, pk in zip(jobs, ids, strict=True)
            ]
        else:
            self._keyed |= {_key(job): job for job in jobs}
        return ids

    def signal(self, job_id: int, name: str, payload: Any) -> None:
        """Deliver a signal to a job's own scope."""
        self._site.request("signal", job_id=job_id, name=name, payload=payload)

    def has_schedule_fired(self) -> bool:
        self.archive.poll()
        return CRON_NAME in self._retry(lambda store: store.last_cron_slots([CRON_NAME]))

    def stop_schedule(self) -> None:
        self._retry(lambda store: store.pause_cron(CRON_NAME, now=_now()))

    def count_unfinished(self) -> int:
        self.archive.poll()
        return int(self._retry(lambda store: store.stats()["jobs_open"]))

    def load(self) -> Snapshot:
        """Wait for the inspection index to catch up, then read all data."""
        path = f"file:{self.directory / 'index.sqlite3'}?mode=ro"
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            durable = self._retry(lambda store: store.durable_sequence())  # Compaction restarts the sequence.
            with contextlib.closing(sqlite3.connect(path, uri=True)) as connection:
                connection.row_factory = sqlite3.Row
                indexed = connection.execute("SELECT generation, through FROM belay_index").fetchone()
                if indexed is not None and indexed[0] == durable[0] and indexed[1] >= durable[1]:
                    return self._read(connection)
            if time.monotonic() > deadline:
                raise TimeoutError(f"The index is at {tuple(indexed or ())}, but the store is at {durable}.")
            time.sleep(0.1)

    def _read(self, connection: sqlite3.Connection) -> Snapshot:
        names = list(Job.__slots__)  # type: ignore[attr-defined]
        jobs = {}
        for row in connection.execute(f"SELECT {', '.join(names)} FROM belay_jobs"):
            cells = dict(row)
            for name in _JSON:
                cells[name] = json.loads(cells[name])
            if not (row["state"] == "cancelled" and row["id"] in self.cancelled):
                jobs[row["id"]] = Job(**cells)
        steps = [Step(*row) for row in connection.execute("SELECT job_id, name, usd_micros FROM belay_steps")]
        ids = {_key(job): job.id for job in jobs.values()}
        keyed = [LedgerEntry(ids.get(key, 0), job.kind, job.expected) for key, job in self._keyed.items()]
        writes = read_rows(
            self.directory.parent / "db.sqlite3", "SELECT job_id, step, attempt FROM web_write ORDER BY id"
        )
        leases, releases = self._audit_history()
        return Snapshot(
            jobs=jobs,
            steps=steps,
            effects=[*read_effects(self._effects), *(Effect(*row) for row in writes)],
            ledger=[*self._ledger, *keyed],
            leases=leases,
            releases=releases,
        )

    def _audit_history(self) -> tuple[list[str], list[str]]:
        """Scan each generation for contract violations with a reader that is independent of django_belay."""
        self.close()
        self._stop_and_archive()
        leases, releases = [], []
        stores = self.archive.copy_generations()
        for number, store in enumerate(stores, start=1):
            print(f"Auditing generation {number} of {len(stores)}.", flush=True)
            auditor = _Auditor()
            try:
                read_store(store, auditor)
            except (AssertionError, struct.error, IndexError) as error:
                leases.append(f"an independent reader cannot read {store}: {error!r}")
            leases += auditor.leases
            releases += auditor.releases
        return leases, releases

    def _stop_and_archive(self) -> None:
        kill_all_owners(self.directory)
        self.archive.poll()
        self.archive.save()

    def cut_power(self, rng: random.Random) -> str:
        """Simulate a power failure after the site and workers were killed, and return the event's label.

        Sometimes an incomplete record is appended. The store must then fail verification and is salvaged.
        """
        self._storage = None
        self._stop_and_archive()
        if rng.random() < 0.4:
            return "Simulated power failure between writes"
        # An interrupted compaction may have left a newer generation that is not in use.
        epoch = (self.directory / "store/CURRENT").read_bytes()[24:40].hex()
        segment = max(self.directory.glob(f"store/epochs/e-{epoch}/segments/*.tay"))
        torn = _torn_record(segment, rng)
        with segment.open("ab") as file:
            file.write(torn)
        self._salvage(torn)
        return "Simulated power failure during a write (salvaged)"

    def _salvage(self, torn: bytes) -> None:
        store = self.directory / "store"
        verification = _journal_command("verify", str(store), "--format", "json")
        report = json.loads(verification.stdout)
        if verification.returncode != 1 or report["kind"] != "incomplete_tail":
            raise AssertionError(f"Verification missed an incomplete {len(torn)}-byte record: {report}")
        salvage = _journal_command("salvage", "--replace")
        if salvage.returncode:
            raise AssertionError(f"Salvage failed: {salvage.stdout} {salvage.stderr}")
        for damaged in self.directory.glob("store.damaged-*"):
            shutil.rmtree(damaged)

    def verify(self) -> str:
        """Kill the owner and return the JSON output of ``belay_journal verify``."""
        self.close()
        kill_all_owners(self.directory)
        return _journal_command("verify", str(self.directory / "store"), "--format", "json").stdout

    def close(self) -> None:
        if self._storage is not None:
            self._storage.close()
            self._storage = None


class _Auditor(Reader):
    """A store reader that detects claims of running jobs and workflow members that became ready too early."""

    def __init__(self) -> None:
        super().__init__()
        self.leases: list[str] = []
        self.releases: list[str] = []
        self._members: dict[tuple[str | None, str | None], bytes] = {}

    def _row(self, body: dict[str, Any]) -> dict[str, Any]:
        row = super()._row(body)
        self._index(bytes(body["job_id"]))
        return row

    def _index(self, job_id: bytes) -> None:
        _, row = self.extended[job_id]
        self._members[row.get("workflow_id"), row.get("wf_name")] = job_id

    def _operation(self, body: dict[str, Any]) -> None:
        ids = [bytes.fromhex(name) for name in parse_body(body["effects"]).get("jobs", {})]
        before = {job_id: self.extended[job_id][1] for job_id in ids if job_id in self.extended}
        super()._operation(body)
        for job_id in set(ids) - before.keys():
            self._index(job_id)
        for job_id, old in before.items():
            new = self.extended.get(job_id, (0, {"state": None}))[1]
            if old["state"] == new["state"] == "running" and _lease(old) != _lease(new):
                self.leases.append(
                    f"the lease of running job {new['id']} changed from {_lease(old)} to {_lease(new)}"
                )
            if old["state"] == "held" and new["state"] == "ready":
                self._check_release(new)

    def _check_release(self, member: dict[str, Any]) -> None:
        for name in member["wf_deps"]:
            _, row = self.extended[self._members[member["workflow_id"], name]]
            if row["state"] != "succeeded":
                self.releases.append(f"job {member['id']} became ready while {name!r} was {row['state']}")

    def _change(self, job_id: bytes, change: int, before: int, at: int, body: dict[str, Any]) -> None:
        if change == _STARTED and self.jobs[job_id]["state"] == "executing":
            self.leases.append(f"job {job_id.hex()} was started while it was already running")
        super()._change(job_id, change, before, at, body)


def _key(job: Job | NewJob) -> tuple[str | None, ...]:
    """Identify a workflow member or a unique job without its ID."""
    return (job.workflow_id, job.wf_name) if job.workflow_id else (job.unique_key,)


def _lease(row: dict[str, Any]) -> tuple[str | None, int]:
    return row["leased_by"], row["attempt"]


def _now() -> datetime:
    return datetime.now(UTC)


def _torn_record(segment: Path, rng: random.Random) -> bytes:
    """Return a truncated record with the segment's next sequence number."""
    data = segment.read_bytes()
    at, sequence = _HEADER_BYTES, struct.unpack_from(">Q", data, 16)[0]
    while at < len(data):
        *_, sequence, size, _ = _RECORD.unpack_from(data, at)
        sequence += 1
        at += _RECORD.size + size + 4
    from crc32c import crc32c

    payload = rng.randbytes(rng.randrange(1, 5000))
    head = _RECORD.pack(b"TAY\0", 1, 8, 0, 1, sequence, len(payload), 0)[:20]
    record = head + struct.pack(">I", crc32c(head)) + payload
    return record[: rng.randrange(1, len(record))]


def _journal_command(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "django", "belay_journal", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
