"""Randomized sequences of scheduler ticks, restarts and downtime, on a fake storage backend."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract.job import NewJob, Signal
from django_belay.engine.supervisor.scheduler import Scheduler
from django_belay.storage.base import CronRow, Inserted
from django_belay.testing.clock import SimClock

MINUTE = timedelta(minutes=1)
NOON = datetime(2030, 1, 1, 12, 0, tzinfo=UTC)


class FakeStorage:
    """The storage methods that a scheduler uses. A slot fires only if it is newer than all earlier ones."""

    def __init__(self) -> None:
        self.fired: list[datetime] = []
        self.signals: dict[str, Signal] = {}

    def find_signal(self, scopes: list[str], name: str) -> Signal | None:
        return self.signals.get(name)

    def write_signal(self, scope: str, name: str, payload: Any, *, now: datetime) -> None:
        self.signals[name] = Signal(scope=scope, name=name, payload=payload, inserted_at=now)

    def read_clock(self) -> datetime:
        raise AssertionError("A simulated clock is never compared with the storage's.")

    def find_held_keys(self, keys: list[str]) -> list[str]:
        return []

    def list_crons(self) -> list[CronRow]:
        return []

    def last_cron_slots(self, names: list[str]) -> dict[str, datetime]:
        return {"tick": max(self.fired)} if self.fired else {}

    def list_cron_records(self, names: list[str]) -> dict[str, tuple[datetime, datetime]]:
        return {name: (slot, slot) for name, slot in self.last_cron_slots(names).items()}

    def fire_crons(self, jobs: list[NewJob], *, now: datetime) -> list[Inserted | None]:
        [job] = jobs
        assert job.cron_slot is not None
        if self.fired and job.cron_slot <= max(self.fired):
            return [None]
        self.fired.append(job.cron_slot)
        return [Inserted(job_id=len(self.fired), state="ready")]


def start(storage: FakeStorage, clock: SimClock, catch_up: Any) -> Scheduler:
    row = CronRow(name="tick", expression="* * * * *", kind="k", input={}, opts={}, catch_up=catch_up)
    return Scheduler(
        storage=storage,  # type: ignore[arg-type]
        clock=clock,
        build=lambda row, now: NewJob(kind=row.kind),
        settings={"tick": row},
    )


# The index of the scheduler that ticks, whether it restarts first, and the seconds since the previous tick.
TICKS = st.tuples(st.integers(0, 2), st.booleans(), st.sampled_from([0, 1, 7, 20, 20, 45, 61, 300]))


def play(catch_up: str, ticks: list[tuple[int, bool, int]]) -> tuple[list[datetime], datetime, datetime]:
    """Run the ticks. Return the fired slots, the first due slot and the time of the last tick."""
    storage, clock = FakeStorage(), SimClock(NOON + timedelta(seconds=30))
    schedulers = [start(storage, clock, catch_up) for _ in range(3)]
    for scheduler in schedulers:
        scheduler.fire_due()
    last = clock.now()
    for index, restarts, seconds in ticks:
        last = clock.advance(seconds)
        if restarts:
            schedulers[index] = start(storage, clock, catch_up)
        schedulers[index].fire_due()
    return storage.fired, NOON + MINUTE, last


@given(st.lists(TICKS, max_size=25))
def test_all_fires_every_slot_in_order(ticks: list[tuple[int, bool, int]]) -> None:
    fired, first, last = play("all", ticks)
    assert fired == [first + MINUTE * n for n in range((last - first) // MINUTE + 1)]


@given(st.lists(TICKS, max_size=25))
def test_latest_fires_no_slot_twice_and_always_the_newest(ticks: list[tuple[int, bool, int]]) -> None:
    fired, _, last = play("latest", ticks)
    assert fired == sorted(set(fired))
    assert max(fired, default=NOON) == last.replace(second=0)


@given(
    st.lists(st.tuples(st.just(0), st.just(False), st.integers(0, 40)), max_size=40),
    st.sampled_from(["latest", "none"]),
)
def test_running_scheduler_misses_no_slot_under_any_policy(
    ticks: list[tuple[int, bool, int]], catch_up: str
) -> None:
    fired, first, last = play(catch_up, ticks)
    assert fired == [first + MINUTE * n for n in range((last - first) // MINUTE + 1)]
