"""Chunk jobs, where one function call handles several jobs and each job has its own outcome."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from django_belay.contract import envelope
from django_belay.engine.options import QueueOptions
from django_belay.exceptions import Cancel, Fail
from django_belay.registry import Chunk
from tests.behaviour.supervised import DEADLINE_S, MakeChild, Supervised, eventually


@dataclass
class Page:
    number: int
    title: str = "none"


def start(
    make_child: MakeChild, function: Callable[..., Any], count: int, **options: Any
) -> tuple[Supervised, list[int]]:
    """Start a worker with ``count`` numbered jobs of one chunk kind. Return the worker and the job ids."""
    chunk = options.pop("chunk", Chunk(size=count, gather=5.0))
    definition = {"chunk": chunk, "backoff": [0.0], **options.pop("definition", {})}
    worker: Supervised = make_child(function, definition, **options)
    ids = [worker.add(input={"number": number}) for number in range(count)]
    worker.start()
    return worker, ids


def states(worker: Supervised, ids: list[int]) -> list[str]:
    return [worker.state(job_id) for job_id in ids]


def results(worker: Supervised, ids: list[int]) -> list[Any]:
    return [envelope.decode(worker.bench.storage.get_job(job_id).result) for job_id in ids]


def wait_until_finished(worker: Supervised, ids: list[int]) -> None:
    eventually(lambda: not {"ready", "running"} & set(states(worker, ids)))


def test_one_call_returns_a_result_per_job(make_child: MakeChild) -> None:
    calls: list[list[int]] = []

    def job(ctx: Any, items: list[dict[str, int]]) -> list[int]:
        calls.append([row.id for row in ctx.jobs])
        return [item["number"] * 10 for item in items]

    worker, ids = start(make_child, job, 5)
    wait_until_finished(worker, ids)
    assert calls == [ids]
    assert results(worker, ids) == [0, 10, 20, 30, 40]


def test_items_are_decoded_to_dataclass(make_child: MakeChild) -> None:
    seen: list[Page] = []

    def job(items: list[Page]) -> None:
        seen.extend(items)

    worker, ids = start(make_child, job, 2)
    wait_until_finished(worker, ids)
    assert seen == [Page(0), Page(1)]


def test_partial_chunk_runs_after_gather_time(make_child: MakeChild) -> None:
    calls: list[int] = []

    def job(items: list[Page]) -> None:
        calls.append(len(items))

    worker, ids = start(make_child, job, 3, chunk=Chunk(size=100, gather=0.1))
    wait_until_finished(worker, ids)
    assert sum(calls) == 3


def test_each_job_has_its_own_outcome(make_child: MakeChild) -> None:
    tries: list[int] = []

    def job(ctx: Any, items: list[Page]) -> list[Any]:
        tries.append(len(items))
        ctx.cancel_item(1, "not wanted")
        return ["ok", "ignored", ValueError("again"), Fail("never"), Cancel("no")][: len(items)]

    def again(ctx: Any, items: list[Page]) -> list[Any]:
        return job(ctx, items) if len(items) > 1 else ["second try"]

    worker, ids = start(make_child, again, 5, chunk=Chunk(size=5, gather=0.05))
    wait_until_finished(worker, ids)
    assert states(worker, ids) == ["succeeded", "cancelled", "succeeded", "failed", "cancelled"]
    row = worker.bench.storage.get_job(ids[2])
    assert (row.attempt, row.errors[0]["type"]) == (2, "ValueError")
    assert results(worker, [ids[2]]) == ["second try"]
    assert tries == [5]


def test_exception_fails_jobs_without_an_outcome(make_child: MakeChild) -> None:
    def job(ctx: Any, items: list[Page]) -> None:
        ctx.succeed(0, "done")
        ctx.fail_item(1, "bad")
        raise RuntimeError("broke")

    worker, ids = start(make_child, job, 3, definition={"give_up_on": (RuntimeError,)})
    wait_until_finished(worker, ids)
    assert states(worker, ids) == ["succeeded", "failed", "failed"]
    errors = [worker.bench.storage.get_job(job_id).errors for job_id in ids]
    assert [entries[-1]["error"] if entries else None for entries in errors] == [None, "bad", "broke"]


def test_job_missing_from_returned_mapping_fails(make_child: MakeChild) -> None:
    def job(ctx: Any, items: list[Page]) -> dict[int, str]:
        return {ctx.jobs[0].id: "first"}

    worker, ids = start(make_child, job, 2, definition={"give_up_on": (LookupError,)})
    wait_until_finished(worker, ids)
    assert states(worker, ids) == ["succeeded", "failed"]
    assert "has no entry for this job's id" in worker.bench.storage.get_job(ids[1]).errors[0]["error"]


def test_list_of_wrong_length_fails_all_jobs(make_child: MakeChild) -> None:
    worker, ids = start(make_child, lambda items: [1], 2, definition={"give_up_on": (TypeError,)})
    wait_until_finished(worker, ids)
    assert states(worker, ids) == ["failed", "failed"]
    assert "1 value for a chunk of 2 jobs" in worker.bench.storage.get_job(ids[0]).errors[0]["error"]


def test_invalid_input_fails_only_its_own_job(make_child: MakeChild) -> None:
    def job(items: list[Page]) -> list[int]:
        return [item.number for item in items]

    worker: Supervised = make_child(job, {"chunk": Chunk(size=2, gather=5.0)})
    bad = worker.add(input={"number": "one"}, max_attempts=1)
    good = worker.add(input={"number": 7})
    worker.start()
    wait_until_finished(worker, [bad, good])
    assert states(worker, [bad, good]) == ["failed", "succeeded"]


def test_chunk_occupies_one_slot(make_child: MakeChild) -> None:
    """The worker claims a full chunk for each free slot."""
    go, sizes = threading.Event(), []

    def job(items: list[Page]) -> None:
        sizes.append(len(items))
        assert go.wait(DEADLINE_S)

    worker, ids = start(
        make_child,
        job,
        30,
        chunk=Chunk(size=10, gather=0.1),
        concurrency=2,
        queues={"default": QueueOptions(limit=2)},
    )
    eventually(lambda: len(sizes) == 2)
    assert (sizes, worker.process.slots.total) == ([10, 10], 2)
    assert states(worker, ids).count("running") == 20
    go.set()
    wait_until_finished(worker, ids)
    assert sum(sizes) == 30


def test_global_concurrency_counts_each_job_in_chunk(make_child: MakeChild) -> None:
    go, sizes = threading.Event(), []

    def job(items: list[Page]) -> None:
        sizes.append(len(items))
        assert go.wait(DEADLINE_S)

    worker: Supervised = make_child(job, {"chunk": Chunk(size=10, gather=0.02)})
    worker.bench.storage.put_queue("default", {"global_limit": 4}, now=worker.bench.clock.now())
    ids = [worker.add(input={"number": number}) for number in range(12)]
    worker.start()
    eventually(lambda: sum(sizes) == 4)
    assert states(worker, ids).count("running") == 4
    go.set()
    wait_until_finished(worker, ids)


def test_gathered_jobs_hold_leases_until_shutdown(make_child: MakeChild) -> None:
    worker, ids = start(make_child, lambda items: None, 2, chunk=Chunk(size=50, gather=600.0))
    eventually(lambda: states(worker, ids) == ["running", "running"])
    held = eventually(lambda: [m for m in worker.messages if m["t"] == "held"])
    assert [entry[0] for message in held for entry in message["j"]] == ids
    worker.stop()
    # The chunk runs if the grace period allows. Otherwise its jobs are released.
    rows = map(worker.bench.storage.get_job, ids)
    assert {(row.state, row.attempt) for row in rows} in ({("succeeded", 1)}, {("ready", 0)})


def test_ordinary_job_in_chunk_queue_is_released_until_slot_is_free(make_child: MakeChild) -> None:
    """An operator can move such a job there. If it stayed claimed, it could time out before it starts."""
    go, started = threading.Event(), []

    def other(ctx: Any) -> None:
        started.append(ctx.id)
        assert go.wait(DEADLINE_S)

    worker = make_child(
        lambda items: None, {"chunk": Chunk(size=50)}, queues={"default": QueueOptions(limit=2)}
    )
    worker.bench.define(other, kind="other")
    ids = [worker.add(kind="other", max_attempts=1) for _ in range(4)]
    worker.start()
    eventually(lambda: len(started) >= 2 and states(worker, ids).count("ready") == 2)
    assert len(started) == 2
    go.set()
    wait_until_finished(worker, ids)
    assert states(worker, ids) == ["succeeded"] * 4


@pytest.mark.parametrize("limited", [False, True])
def test_open_chunk_accepts_jobs_while_holding_the_only_slot(make_child: MakeChild, limited: bool) -> None:
    calls: list[int] = []

    def job(items: list[Page]) -> None:
        calls.append(len(items))

    worker, ids = start(
        make_child, job, 1, chunk=Chunk(size=3, gather=600.0), queues={"default": QueueOptions(limit=1)}
    )
    if limited:
        worker.put_queue("default", global_limit=10)
    eventually(lambda: states(worker, ids) == ["running"])
    ids += [worker.add(input={"number": number}) for number in (1, 2)]
    wait_until_finished(worker, ids)
    assert calls == [3]


@pytest.mark.parametrize(
    ("count", "prefix"),
    [(1, "job {}"), (5, "jobs {}, {}, {}, {}, {}"), (7, "jobs {}, {}, {}, {}, {} and 2 more")],
)
def test_log_names_jobs_and_keeps_extra(
    make_child: MakeChild, caplog: pytest.LogCaptureFixture, count: int, prefix: str
) -> None:
    def job(ctx: Any, items: list[Page]) -> None:
        ctx.log.warning("hello %s", "you", extra={"tenant": "a"})

    worker, ids = start(make_child, job, count)
    wait_until_finished(worker, ids)
    [record] = [record for record in caplog.records if record.name == __name__]
    fields = [getattr(record, name, None) for name in ("tenant", "belay_job_id", "belay_chunk")]
    assert (record.getMessage(), fields) == (f"{prefix.format(*ids)}: hello you", ["a", ids[0], count])


@pytest.mark.merge
def test_schemas_take_turns_in_one_slot_and_each_has_its_own_timeout(make_child: MakeChild) -> None:
    calls: list[list[str | None]] = []
    running = threading.Lock()

    def job(ctx: Any, items: list[dict[str, int]]) -> None:
        assert running.acquire(blocking=False)
        try:
            calls.append([row.meta["$schema"] for row in ctx.jobs])
            while calls[-1] == ["slow"]:
                threading.Event().wait(0.01)
        finally:
            running.release()

    worker = make_child(job, {"chunk": Chunk(size=5, gather=5.0), "timeout": 1.0})
    schemas = ["north", "slow", None, "north", "south"]
    ids = [worker.add(input={}, meta={"$schema": schema}, max_attempts=1) for schema in schemas]
    worker.start()
    wait_until_finished(worker, ids)
    assert calls == [[None], ["north", "north"], ["slow"], ["south"]]
    assert states(worker, ids) == ["succeeded", "failed", "succeeded", "succeeded", "succeeded"]
