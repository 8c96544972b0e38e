"""Run jobs through the engine in the test's own thread, on any storage backend."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from inspect import iscoroutinefunction
from typing import Any

from django_belay.contract.job import Job, NewJob
from django_belay.engine.execution.runner import Runner
from django_belay.engine.hooks import Hooks
from django_belay.engine.options import WorkerOptions
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.jobs import _inspect_inputs
from django_belay.registry import JobDefinition, JobOptions, Registry
from django_belay.storage.base import Ack, AckResult, ClaimRound, Demand, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import claim_unlimited

_rounds = itertools.count(1)


class Workbench:
    """A storage backend, a registry and a runner, without worker threads or processes."""

    def __init__(self, storage: Storage, clock: SimClock, **options: Any) -> None:
        self.clock = clock
        self.services = Services(
            storage=storage, clock=clock, registry=Registry(), options=WorkerOptions(**options)
        )
        self.runner = Runner(self.services)

    @property
    def storage(self) -> Storage:
        return self.services.storage

    def hook(self, **hooks: Any) -> None:
        """Replace the engine's hooks."""
        self.services = replace(self.services, hooks=Hooks(**hooks))
        self.runner = Runner(self.services)

    def define(self, function: Callable[..., Any], kind: str = "k", **options: Any) -> None:
        codec, item_type, takes_context = _inspect_inputs(function, JobOptions(**options), kind)
        self.services.registry.register(
            JobDefinition(
                kind=kind,
                function=function,
                codec=codec,
                options=JobOptions(**options),
                takes_context=takes_context,
                is_async=iscoroutinefunction(function),
                item_type=item_type,
            )
        )

    def add(self, kind: str = "k", **fields: Any) -> int:
        job = NewJob(kind=kind, **fields)
        [inserted] = self.storage.insert_jobs([job], now=self.clock.now())
        return inserted.job_id

    def claim(self) -> tuple[Job, datetime]:
        now = self.clock.now()
        round_ = ClaimRound(
            leased_by=f"bench:1:{next(_rounds)}", lease_until=now + self.services.options.lease_ttl
        )
        claimed = claim_unlimited(self.storage, round_, demands=[Demand(queue="default", take=1)], now=now)
        [job] = claimed.jobs
        return job, now

    def prepare(self) -> Run | Ack:
        job, now = self.claim()
        return self.runner.prepare(job, claimed_at=now)

    def execute(self) -> Ack | None:
        """Claim and run the next job, and return its ack without writing it."""
        prepared = self.prepare()
        return self.runner.execute(prepared) if isinstance(prepared, Run) else prepared

    def run(self) -> Job:
        """Claim, run and ack the next job, and return its updated row."""
        ack = self.execute()
        assert ack is not None
        self.write(ack)
        return self.storage.get_job(ack.lease.job_id)

    def write(self, ack: Ack) -> AckResult:
        return self.storage.ack(ack, now=self.clock.now())

    def run_once(self, function: Callable[..., Any], **fields: Any) -> Job:
        """Define, insert and run a job."""
        self.define(function)
        self.add(**fields)
        return self.run()
