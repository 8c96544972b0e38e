"""Operations that meet at the same jobs: what the protocols are there for (§6-§8)."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Final, TypeAlias

from django_belay.contract.admission import Limits
from django_belay.contract.names import job_scope, workflow_scope
from django_belay.contract.outcome import Failed, Outcome, Succeeded
from django_belay.storage.base import ClaimRound, Demand, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.interleaving import Operation
from tests.behaviour.operations import LEASE_TTL, add, claim, end, running, wait
from tests.behaviour.workbench import Workbench

_numbers = itertools.count(1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scene:
    """Who does what to which jobs.

    Attributes:
        then: What a worker does that polls once all is over: a round passes over rows that are locked.
        answers: What they were told.
    """

    jobs: Sequence[int]
    cast: Mapping[str, Sequence[Operation]]
    then: Operation = lambda store: None
    answers: dict[str, str] = field(default_factory=dict)

    def end(self, store: Storage) -> tuple[object, ...]:
        """How the jobs stand in the end, and the answers."""
        self.then(store)
        jobs = map(store.get_job, self.jobs)
        return (*((job.state, job.attempt, job.await_name) for job in jobs), *sorted(self.answers.items()))


MakeScene: TypeAlias = Callable[[Storage, SimClock], Scene]


def late_end(store: Storage, clock: SimClock, **fields: Any) -> Scene:
    """A run ends after its lease ran out, while the job is taken back and given to the next."""
    queue = f"queue {next(_numbers)}"
    [job] = running(store, clock, queue=queue, **fields)
    clock.advance(LEASE_TTL)

    def arrive(store: Storage) -> None:
        scene.answers["the late end"] = type(end(store, clock, job, Succeeded())).__name__

    def take_back(store: Storage) -> None:
        store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))

    def run_again(store: Storage) -> None:
        for again in claim(store, clock, queue=queue):
            scene.answers["the next end"] = type(end(store, clock, again, Failed(error={}))).__name__

    cast = {"the late end": [arrive], "the sweeper": [take_back, run_again]}
    scene = Scene(jobs=[job.id], cast=cast, then=run_again)
    return scene


def late_end_of_a_child(store: Storage, clock: SimClock) -> Scene:
    """Its end takes another way than that of a job alone."""
    return late_end(store, clock, parent_id=777)


def signal_elsewhere(store: Storage, clock: SimClock) -> Scene:
    """A member that waits in a room gets its signal elsewhere."""
    queue = f"queue {next(_numbers)}"
    [job] = running(store, clock, queue=queue, workflow_id=queue, wf_name="a")
    return Scene(
        jobs=[job.id],
        cast={
            "the job": [lambda store: end(store, clock, job, wait(job, scope="room"))],
            "the sender": [lambda store: store.put_signal(job_scope(job.id), "go", 1, now=clock.now())],
        },
    )


def signal_of_a_transaction(store: Storage, clock: SimClock) -> Scene:
    """Its row is there before its wake begins (rule 10)."""
    workflow_id = f"workflow {next(_numbers)}"
    [job] = running(store, clock, queue=workflow_id, workflow_id=workflow_id, wf_name="a")
    scope = workflow_scope(workflow_id)
    return Scene(
        jobs=[job.id],
        cast={
            "the job": [lambda store: end(store, clock, job, wait(job, scope="room"))],
            "the sender": [
                lambda store: store.write_signal(scope, "go", 1, now=clock.now()),
                lambda store: store.wake_awaiting(scope, "go", now=clock.now()),
            ],
        },
    )


def signal_to_a_frozen_job(store: Storage, clock: SimClock) -> Scene:
    """It comes while an operator freezes the job that waits for it, and thaws it (rule 5)."""
    [job] = running(store, clock, queue=f"queue {next(_numbers)}")
    end(store, clock, job, wait(job))
    return Scene(
        jobs=[job.id],
        cast={
            "the operator": [
                lambda store: store.freeze(job.id, now=clock.now()),
                lambda store: store.unfreeze(job.id, now=clock.now()),
            ],
            "the sender": [lambda store: store.put_signal(job_scope(job.id), "go", 1, now=clock.now())],
        },
    )


def last_deps(store: Storage, clock: SimClock) -> Scene:
    """Two members end for whom others wait together."""
    workflow_id = f"workflow {next(_numbers)}"
    held = {"state": "held", "workflow_id": workflow_id}
    ended = [
        running(store, clock, queue=f"{workflow_id} {name}", workflow_id=workflow_id, wf_name=name)[0]
        for name in "ab"
    ]
    waiting = [
        *add(store, clock, wf_name="c", wf_deps=("a", "b"), **held),
        *add(store, clock, wf_name="d", wf_deps=("a", "b"), wf_ignore=("failed",), **held),
        *add(store, clock, wf_name="e", wf_deps=("c",), **held),
    ]
    outcomes: list[Outcome] = [Succeeded(), Failed(error={})]
    return Scene(
        jobs=[*(job.id for job in ended), *waiting],
        cast={
            f"member {job.wf_name}": [partial(end, clock=clock, job=job, outcome=outcome)]
            for job, outcome in zip(ended, outcomes, strict=True)
        },
    )


def last_child(store: Storage, clock: SimClock) -> Scene:
    """It ends while its parent, woken by another, looks whether one is left (§8.4, rule 32)."""

    def bench(store: Storage) -> Workbench:
        bench = Workbench(store, clock)
        bench.define(lambda ctx: ctx.map_children("fan", "child", [{}, {}]), "parent")
        bench.define(lambda: None, "child")
        return bench

    def run_to_its_end(store: Storage) -> None:
        while store.get_job(parent).state == "ready":
            bench(store).run()

    parent = bench(store).add("parent")
    bench(store).run()
    first, last = claim(store, clock)
    end(store, clock, first)
    return Scene(
        jobs=[parent],
        cast={
            "the parent": [lambda store: bench(store).run()],
            "the child": [lambda store: end(store, clock, last)],
        },
        then=run_to_its_end,
    )


def cancel_of_a_parking_job(store: Storage, clock: SimClock) -> Scene:
    """An operator means to stop a run that is about to wait (rule 22)."""
    [job] = running(store, clock, queue=f"queue {next(_numbers)}")
    return Scene(
        jobs=[job.id],
        cast={
            "the job": [lambda store: end(store, clock, job, wait(job))],
            "the operator": [lambda store: store.request_cancel(job.id, reason="enough", now=clock.now())],
        },
    )


def last_slot(store: Storage, clock: SimClock) -> Scene:
    """Two workers claim from a queue that has room for two jobs (§6)."""
    queue = f"queue {next(_numbers)}"

    def take(store: Storage) -> None:
        now = clock.now()
        store.claim_limited(
            ClaimRound(leased_by=f"node:1:{next(_numbers)}", lease_until=now + LEASE_TTL),
            demand=Demand(queue=queue, take=2),
            limits=Limits(global_limit=2),
            local_limit=2,
            now=now,
        )

    return Scene(jobs=add(store, clock, 3, queue=queue), cast={"a worker": [take], "another": [take]})


SCENES: Final[tuple[MakeScene, ...]] = (
    late_end, late_end_of_a_child, signal_elsewhere, signal_of_a_transaction, signal_to_a_frozen_job,
    last_deps, last_child, cancel_of_a_parking_job, last_slot,
)  # fmt: skip
