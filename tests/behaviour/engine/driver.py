"""Drive one job through its runs."""

from __future__ import annotations

from django_belay.contract import envelope
from django_belay.contract.actions import Unfreeze
from django_belay.engine.execution.replay import replay
from django_belay.records import acceptance
from django_belay.records.reserved import DIVERGED
from django_belay.storage.base import NewStep
from tests.behaviour.workbench import Workbench


class Driver:
    def __init__(self, store, clock):
        self.store, self.clock = store, clock
        self.id = Workbench(store, clock).add(max_attempts=5)

    @property
    def row(self):
        return self.store.get_job(self.id)

    @property
    def names(self):
        return [step.name for step in self.store.get_steps(self.id)]

    @property
    def divergences(self):
        signal = self.store.find_signal([f"job:{self.id}"], DIVERGED)
        return signal.payload if signal else []

    def deploy(self, function, **settings):
        self.bench = Workbench(self.store, self.clock, **settings)
        self.bench.define(function)
        self.bench.define(lambda value: value, "echo")
        return self

    def run(self):
        """Advance the clock until the job is due, run it or a child job once, and return the job's row."""
        if (due := self.row.ready_at) and due > self.clock.now():
            self.clock.advance(due - self.clock.now())
        self.bench.run()
        return self.row

    def finish(self):
        for _ in range(30):
            if self.run().finished_at or self.row.state == "paused":
                break
        assert self.row.state == "succeeded", self.row.errors
        return envelope.decode(self.row.result)

    def run_until_frozen(self):
        """Run the job until it freezes, and return the message of its last error."""
        for _ in range(30):
            if self.run().finished_at or self.row.state == "paused":
                break
        assert self.row.state == "paused", self.row.errors
        return self.row.errors[-1]["error"]

    def accept_divergence(self):
        self.record({acceptance.name_record(acceptance.find_divergence(self.row)): None})
        self.store.control(Unfreeze(), [self.id], now=self.clock.now())

    def signal(self, name, payload):
        self.store.put_signal(f"job:{self.id}", name, payload, now=self.clock.now())

    def record(self, steps):
        for name, value in steps.items():
            self.store.put_step(
                self.id, NewStep(name=name, value=envelope.encode(value)), now=self.clock.now()
            )

    def replay(self):
        return replay(self.row, self.bench.services)
