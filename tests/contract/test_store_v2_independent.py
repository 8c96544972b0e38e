"""Check stores written by the package with a reader that shares no code with it."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any

import pytest

from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.format.extension import Frame, Operation, Row, encode_body
from django_belay.storage.journal.format.manifest import INFINITY, Retention
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.state.store_state import StoreState
from soak import reference_codec
from tests.unit.journal.expiry import compact_by_age
from tests.unit.journal.history import History

pytestmark = pytest.mark.merge

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=16_384, reserve_bytes=0)
SCALARS = (
    "state", "attempt", "next_attempt", "revision", "cycle", "execution", "inserted_at", "attempted_at",
    "completed_at", "terminal_at", "eligible_at", "availability_order",
)  # fmt: skip


def dump_journal(journal: Journal) -> dict[str, Any]:
    state = journal.state
    jobs = {}
    for job_id in state.jobs:
        job = state.find_job(job_id)
        assert job is not None
        jobs[job_id] = {name: getattr(job, name) for name in SCALARS} | {
            "diagnostic": job.diagnostic and {"code": job.diagnostic, "version": 1},
            "definition": reference_codec.read_value(job.definition.encoded),
        }
    results = {job_id: state.find_result(job_id).result for job_id in state.results}
    schedules = {
        name: {
            "revision": item.revision, "next_at": item.next_at, "last_at": item.last_at,
            "cancelled_at": item.cancelled_at, "members": set(item.active_job_ids),
        }
        for name, item in state.schedules.items()
    }  # fmt: skip
    position = journal.tail.planned
    return {
        "jobs": jobs, "results": results, "schedules": schedules,
        "extended": {job_id: load_row(state, job_id) for job_id in state.extended},
        "tables": {name: dict(rows) for name, rows in state.tables.items() if rows},
        "next_sequence": position.next_sequence, "next_order": state.next_order,
    }  # fmt: skip


def load_row(state: StoreState, job_id: bytes) -> tuple[int, dict[str, Any]]:
    job = state.find_row(job_id)
    assert job is not None
    return job.revision, job.row


class MixedHistory:
    """A generator of random core records interleaved with extension records."""

    def __init__(self, seed: int) -> None:
        self.core = History(seed=seed)
        self.rng = random.Random(seed + 1_000)  # Avoid generating the same job IDs as self.core.
        self.number = 0

    def draw(self, state: StoreState) -> list[Payload]:
        self.number += 1
        pick = self.rng.random()
        if pick < 0.6:
            return [self.core.draw(state)]
        if pick < 0.68:
            return self._promote(state)
        operation = self._operation(state)
        if pick < 0.9:
            return [operation]
        name = f"frame {self.number}"
        mark = self.rng.choice(("commit", "abort"))
        return [Frame(mark="begin", operation=name), operation, Frame(mark=mark, operation=name)]

    def _promote(self, state: StoreState) -> list[Payload]:
        """Return records that promote a random core job to an extended job and then update it."""
        job = state.find_job(self.rng.choice(self.core.ids))
        if job is None:
            return [self._operation(state)]
        number = len(state.extended) + 1
        row = {"id": number, "state": "ready", "revision": job.revision, "input": {"text": "é\U0001f600"}}
        change = {"revision": job.revision + 1, "set": {"priority": 3}}
        effects = {"jobs": {job.job_id.hex(): change}, "tables": {}}
        return [Row(job_id=job.job_id, row=encode_body(row)), self._record(effects)]

    def _operation(self, state: StoreState) -> Operation:
        jobs: dict[str, Any] = {}
        if len(state.extended) < 5 or self.rng.random() < 0.3:
            columns = {"id": len(state.extended) + 1, "state": "ready", "order": state.next_order, "x": 1.5}
            jobs[self.rng.randbytes(16).hex()] = {"revision": 1, "set": columns}
        else:
            job_id = self.rng.choice(sorted(state.extended))
            name = self.rng.choice(["ready", "running", "succeeded", "failed"])
            finished_at = self.core.now if name in ("succeeded", "failed") else None
            change = {"state": name, "finished_at": finished_at, "note": self.number, "order": None}
            revision = state.extended[job_id].revision + self.rng.randrange(1, 3)
            jobs[job_id.hex()] = None if self.rng.random() < 0.05 else {"revision": revision, "set": change}
        table = self.rng.choice(["steps", "signals", "queues", "ids"])
        row = None if self.rng.random() < 0.2 else {"n": self.number, "none": None}
        return self._record({"jobs": jobs, "tables": {table: {f"ü{self.number % 40}": row}}})

    def _record(self, effects: dict[str, Any]) -> Operation:
        body = encode_body(effects)
        return Operation(at=self.core.now, client="c", effects=body, op="ack", request=self.number)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in (1, 2))])
def test_reference_reader_agrees_on_extension_records(seed: int, tmp_path: Path) -> None:
    root = Path(os.path.realpath(tmp_path)) / "store"
    create_store(str(root), now_ms=1, retention=INFINITY, durability="write")
    mixed = MixedHistory(seed)
    for generation in range(3):
        with open_journal(str(root), OPTIONS) as journal:
            for _ in range(500):
                journal.submit(mixed.draw(journal.state))
            journal.flush()
            assert journal.tail.written.segment_id > 5
            expected = dump_journal(journal)
        assert len(expected["extended"]) > 20
        assert len(expected["tables"]) == 4
        assert reference_codec.read_store(root) == expected
        if generation == 2:
            break
        with open_journal(str(root), OPTIONS) as journal:
            hour = Retention(unit="hours", amount=1)
            later = mixed.core.now + 3_000_000

            def throttle(done: int, journal: Journal = journal) -> None:
                journal.submit(mixed.draw(journal.state))

            compact(
                journal,
                now_ms=mixed.core.now if generation else later,
                retention=INFINITY if generation else hour,
                throttle=throttle if generation else None,
            )
        with open_journal(str(root), OPTIONS) as journal:
            expected = dump_journal(journal)
        assert reference_codec.read_store(root) == expected
        mixed.core.ids = [job_id for job_id in mixed.core.ids if job_id in expected["jobs"]]


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.release)])
def test_reference_reader_agrees_on_core_records(seed: int, tmp_path: Path) -> None:
    root = Path(os.path.realpath(tmp_path)) / "store"
    create_store(str(root), now_ms=1, retention=INFINITY, durability="write")
    history = History(seed=seed)
    for generation in range(3):
        with open_journal(str(root), OPTIONS) as journal:
            for _ in range(700):
                journal.submit([history.draw(journal.state)])
            journal.flush()
            assert journal.tail.written.segment_id > 5
            expected = dump_journal(journal)
        assert reference_codec.read_store(root) == expected
        if generation == 2:
            break
        with open_journal(str(root), OPTIONS) as journal:
            retention = INFINITY if generation else Retention(unit="hours", amount=1)
            now = history.now if generation else history.now + 3_000_000
            compact_by_age(journal, now_ms=now, retention=retention, offline=generation == 1)
            expected = dump_journal(journal)
        assert reference_codec.read_store(root) == expected
        history.ids = [job_id for job_id in history.ids if job_id in expected["jobs"]]
