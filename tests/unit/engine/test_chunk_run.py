"""Collecting claimed jobs into chunks."""

from __future__ import annotations

from django_belay.engine.chunk_run import ChunkCollector, ChunkRun
from django_belay.engine.run import Run
from django_belay.exceptions import LeaseLost
from django_belay.registry import Chunk
from tests.unit.engine.factories import NOW, make_definition, make_job


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


DEFINITION = make_definition(lambda ctx: None, chunk=Chunk(size=3, gather=1.0))


def run(job_id: int, queue: str = "q") -> Run:
    return Run(make_job(id=job_id, queue=queue), DEFINITION, claimed_at=NOW)


def ids(calls: list[ChunkRun]) -> list[list[int]]:
    return [[member.job.id for member in call.members] for call in calls]


def make(max_wait_s: float = 15.0) -> tuple[ChunkCollector, Clock]:
    clock = Clock()
    return ChunkCollector(max_wait_s=max_wait_s, monotonic=clock), clock


def test_full_chunk_is_due_immediately_and_takes_one_slot() -> None:
    collector, _ = make()
    assert [collector.add(run(number)) for number in range(1, 6)] == [True, False, False, True, False]
    assert collector.seconds_until_due() == 0.0
    assert ids(collector.pop_due()) == [[1, 2, 3]]
    assert collector.pop_due() == []
    assert collector.capacity("q") == 1


def test_partial_chunk_is_due_after_gather_time() -> None:
    collector, clock = make()
    collector.add(run(1))
    clock.now = 0.75
    collector.add(run(2))
    assert (collector.seconds_until_due(), collector.pop_due()) == (0.25, [])
    clock.now = 1.0
    assert ids(collector.pop_due()) == [[1, 2]]
    assert collector.seconds_until_due() is None


def test_gather_time_is_capped() -> None:
    collector, clock = make(max_wait_s=0.5)
    collector.add(run(1))
    clock.now = 0.5
    assert ids(collector.pop_due()) == [[1]]


def test_each_queue_has_its_own_chunk() -> None:
    collector, _ = make()
    for number, queue in enumerate(("a", "b", "a")):
        collector.add(run(number, queue))
    assert sorted(ids(collector.pop_due(all_=True))) == [[0, 2], [1]]


def test_call_stops_when_all_its_leases_are_lost() -> None:
    call = ChunkRun([run(1), run(2)])
    call.interrupt_member((1, "n:1:1"), LeaseLost)
    assert [member.is_interrupted for member in call.members] == [True, False]
    assert not call.is_interrupted
    call.interrupt_member((2, "n:1:1"), LeaseLost)
    assert call.is_interrupted


def test_job_in_open_chunk_can_be_interrupted() -> None:
    collector, _ = make()
    collector.add(run(1))
    collector.add(run(2))
    collector.interrupt((1, "n:1:1"), LeaseLost)
    [call] = collector.pop_due(all_=True)
    assert [member.is_interrupted for member in call.members] == [True, False]


def test_chunk_runs_only_the_latest_claim_of_an_id() -> None:
    """Outcomes can be returned by ID, so the jobs would otherwise get the same one."""
    call = ChunkRun([run(1), run(2), run(1)])
    assert [member.pending for member in call.members] == [LeaseLost, None, None]
