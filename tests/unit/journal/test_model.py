"""Run random sequences of appends, compactions, crashes and salvages on a store.

The store is compared with an in-memory model and with the output of the reference reader.
"""

from __future__ import annotations

import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.manifest import INFINITY, Retention
from django_belay.storage.journal.state.store_state import StoreState
from soak import reference_codec

from .expiry import compact_by_age
from .helpers import verify
from .history import History, dump_state

pytestmark = pytest.mark.merge

STEPS = int(os.environ.get("BELAY_MODEL_STEPS", "60"))


class Simulation:
    """A store, its in-memory model, and the operations that the test applies to both."""

    def __init__(self, base: Path, seed: int) -> None:
        self.base = base
        self.rng = random.Random(seed)
        self.history = History(seed=seed)
        self.root = base / "store0"
        self.number = 0
        self.model = StoreState()
        create_store(str(self.root), now_ms=1, retention=INFINITY, durability="write")
        self.journal = self.open()

    def open(self) -> Journal:
        options = JournalOptions(
            durability="write",
            writer=self.rng.choice(["inline", "inline", "subprocess"]),  # type: ignore[arg-type]
            rotation_target_bytes=self.rng.choice([1024, 4096, 65_536]),
            reserve_bytes=0,
            lock_wait_s=10.0,
        )
        return open_journal(str(self.root), options)

    def append(self) -> None:
        count = self.rng.randrange(1, 6)
        group = []
        state = self.journal.state
        for _ in range(count):
            item = self.history.draw(self.model)
            self.model.apply(item)
            group.append(item)
        if self.rng.random() < 0.5:
            self.journal.append(group)
        else:
            self.journal.submit(group)
        assert state is self.journal.state

    def reopen(self) -> None:
        self.journal.close()
        self.journal = self.open()

    def compact(self) -> None:
        bounded = self.rng.random() < 0.4
        retention = Retention(unit="hours", amount=1) if bounded else INFINITY
        now = self.history.now + (self.rng.randrange(3_500_000, 3_700_000) if bounded else 0)
        offline = self.rng.random() < 0.5

        def throttle(done: int) -> None:
            # Append only under infinite retention, because updating an expired job aborts the compaction.
            if not offline and not bounded and self.rng.random() < 0.7:
                self.append()

        compact_by_age(self.journal, now_ms=now, retention=retention, offline=offline, throttle=throttle)
        self.compact_model(now, retention, offline=offline)

    def compact_model(self, now: int, retention: Retention, *, offline: bool) -> None:
        duration = retention.milliseconds
        if duration is not None:
            for job_id, job in list(self.model.jobs.items()):
                if job.terminal_at is not None and job.terminal_at <= now - duration:
                    del self.model.jobs[job_id], self.model.results[job_id]
            self.history.ids = [job_id for job_id in self.history.ids if job_id in self.model.jobs]
        if offline:
            waiting = [
                job
                for job in self.model.jobs.values()
                if not isinstance(job, bytes) and job.state == "available"
            ]
            waiting.sort(key=lambda job: (job.definition.queue_key.encode(), job.eligible_at, job.availability_order, job.job_id))  # fmt: skip
            self.model.renumber({job.job_id: number for number, job in enumerate(waiting, 1)})

    def kill(self) -> None:
        """Simulate a crash by continuing from a copy of the store taken while it is open."""
        self.journal.flush()
        self.number += 1
        moved = self.base / f"store{self.number}"
        shutil.copytree(self.root, moved)
        self.journal.close()
        shutil.rmtree(self.root)
        self.root = moved
        self.journal = self.open()

    def tear(self) -> None:
        """Append a partial record, check that verification fails, and continue from the salvaged store."""
        self.journal.close()
        file = sorted(self.root.glob("epochs/e-*/segments/*.tay"))[-1]
        with file.open("ab") as tail:
            tail.write(b"TAY\x00\x01" + self.rng.randbytes(self.rng.randrange(1, 40)))
        assert verify(str(self.root))["ok"] is False
        self.number += 1
        saved = self.base / f"store{self.number}"
        report = salvage(str(self.root), str(saved), durability="write")
        assert report.fault is not None
        shutil.rmtree(self.root)
        self.root = saved
        self.journal = self.open()

    def check(self) -> None:
        self.journal.flush()
        expected, actual = dump_state(self.model), dump_state(self.journal.state)
        for name in expected:
            assert actual[name] == expected[name], name
        reference = reference_codec.read_store(self.root)
        assert (reference["next_sequence"], reference["next_order"]) == (
            self.journal.tail.planned.next_sequence, self.model.next_order,
        )  # fmt: skip
        assert set(reference["results"]) == set(self.model.results)
        for job_id, fields in reference["jobs"].items():
            job: Any = self.model.jobs[job_id]
            for name in ("state", "revision", "attempt", "cycle", "terminal_at", "availability_order"):
                assert fields[name] == getattr(job, name), (job_id.hex(), name)
        for name, fields in reference["schedules"].items():
            schedule = self.model.schedules[name]
            assert (fields["revision"], fields["next_at"]) == (schedule.revision, schedule.next_at)


@pytest.mark.first_case
@pytest.mark.parametrize("seed", [int(item) for item in os.environ.get("BELAY_MODEL_SEEDS", "1 2 3").split()])
def test_store_matches_model(seed: int, tmp_path: Path) -> None:
    simulation = Simulation(Path(os.path.realpath(tmp_path)), seed)
    for step in range(STEPS):
        pick = simulation.rng.random()
        if pick < 0.6:
            simulation.append()
        elif pick < 0.75:
            simulation.compact()
        elif pick < 0.85:
            simulation.reopen()
        elif pick < 0.93:
            simulation.kill()
        else:
            simulation.tear()
        if step % 4 == 0:
            simulation.check()
    simulation.check()
    simulation.journal.close()
