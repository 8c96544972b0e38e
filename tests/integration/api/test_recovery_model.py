"""Whatever an operator does after a failure, no work is undone twice, built upon once undone, or left behind.

Each seed enqueues a few orders, and then interleaves two workers with an operator who retries, forks and cancels
at random, but never forces. ``BELAY_RECOVERY_SEEDS=500`` searches more seeds, and ``=120:121`` runs only one.
"""

import os
import random
from unittest.mock import patch

import pytest

from django_belay import client
from django_belay._api import fork
from django_belay._api.fork import prepare_fork
from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.engine import outcomes
from django_belay.exceptions import BelayError
from django_belay.records.fork import list_points
from django_belay.testing import _drain, simulated_time
from tests.integration.api.recovery import jobs
from tests.integration.api.recovery.ledger import Ledger
from tests.integration.api.recovery.workers import Worker, get_mortal_storage

QUICK_SEEDS, FULL_SEEDS = 8, 40
ORDERS, MOVES, MAX_FORKS, MAX_EVENTS = 2, 50, 5, 2000


def list_seeds():
    if wanted := os.environ.get("BELAY_RECOVERY_SEEDS"):
        return range(*map(int, wanted.split(":")))
    full = (pytest.param(seed, marks=pytest.mark.full) for seed in range(QUICK_SEEDS, FULL_SEEDS))
    return [*range(QUICK_SEEDS), *full]


def list_jobs(**filters):
    return sorted(client.list_jobs(limit=1000, **filters), key=lambda handle: handle.id)


class Simulation:
    def __init__(self, seed, clock):
        self.random, self.clock, self.ledger = random.Random(seed), clock, Ledger()
        self.forks = 0
        self.workers = [Worker(self.ledger, self.random) for _ in range(2)]

    def play(self):
        for order in range(ORDERS):
            self.enqueue(f"order {order}")
        weights = {self.work: 12, self.wait: 2, self.fork: 5, self.retry: 2, self.cancel: 1, self.signal: 1}
        for move in self.random.choices(list(weights), list(weights.values()), k=MOVES):
            if not self.ledger.faults:
                move()
        if not self.ledger.faults:
            self.finish()
            self.ledger.audit({one.id: one.result() for one in self.list_orders("succeeded")})

    def report(self, seed):
        """Fail with the story of the first fault's order. The captured output has that of all orders."""
        if self.ledger.faults:
            job_id, fault = self.ledger.faults[0]
            lines = [f"Seed {seed}: {fault}.", *self.ledger.summarize(job_id)]
            pytest.fail("\n  ".join(lines), pytrace=False)

    def list_orders(self, *states):
        return [one for one in list_jobs(kind=jobs.fulfil.kind) if not states or one.state in states]

    def enqueue(self, order):
        choice = self.random.choice
        others = self.random.sample(jobs.OTHERS, choice([0, 1, 2]))
        parts = [choice(jobs.SEATS), choice(jobs.CHARGES), *others]
        self.random.shuffle(parts)
        plan, key = [part.__name__ for part in parts], choice([None, "account"])
        self.ledger.tell(jobs.fulfil.enqueue(order, plan, key).id, f"is enqueued: {plan}, serial key {key}")

    def work(self):
        self.random.choice(self.workers).advance()

    def wait(self):
        """Let backoffs end and the leases of dead runs expire. A live run would renew its lease, so it ends first."""
        for worker in self.workers:
            while worker.is_busy:
                worker.advance()
        self.clock.advance(120)

    def fork(self):
        # A job that is between its work and the declaration has no compensation that a fork could take over.
        unprotected = {worker.unprotected_job for worker in self.workers}
        original = self.random.choice(self.list_orders())
        steps = storage_for_client().storage.get_steps(original.id)
        if original.id in unprotected or not steps or self.forks == MAX_FORKS:
            return
        points = [*list_points(original.job, steps), None]
        [point] = self.random.choices(points, range(1, len(points) + 1))  # Later points keep more.
        try:
            with patch.object(fork, "prepare_fork", self.prepare_fork_slowly):
                outcome = self.ledger.name(original.fork(point).id)
            self.forks += 1
        except BelayError:
            outcome = "refused"
        self.ledger.tell(original.id, f"({original.state}) is FORKED from {point}: {outcome}")

    def prepare_fork_slowly(self, *args, **kwargs):
        """Let the workers move after a fork has read its original, and before it is stored."""
        prepared = prepare_fork(*args, **kwargs)
        for _ in range(self.random.choice([0, 0, 2])):
            self.work()
        return prepared

    def retry(self):
        if orders := self.list_orders("failed", "cancelled"):
            order = self.random.choice(orders)
            self.ledger.retried.add(order.id)
            self.ledger.tell(order.id, f"is RETRIED{'' if order.retry().done else ': refused'}")

    def cancel(self):
        if orders := self.list_orders(*INCOMPLETE):
            self.cancel_order(self.random.choice(orders), tree=self.random.choice([False, True]))

    def cancel_order(self, order, *, tree=False):
        self.ledger.tell(order.id, f"({order.state}) is CANCELLED{' with its children' if tree else ''}")
        order.cancel(tree=tree)

    def signal(self):
        for order in self.list_orders("awaiting"):
            order.signal("packed")

    def finish(self):
        """Stop injecting faults, and run every job to its end. Half of the seeds first cancel all orders."""
        for order in self.random.choice([[], self.list_orders(*INCOMPLETE)]):
            self.cancel_order(order)
        for worker in self.workers:
            worker.is_calm = True
        idle = 0
        while idle < 2:
            length = len(self.ledger.events)
            self.wait()
            self.signal()
            self.work()
            assert length < MAX_EVENTS, "The jobs never finish."
            idle = idle + 1 if len(self.ledger.events) == length else 0
        for one in list_jobs():
            is_done = one.is_finished and (one.job.kind == jobs.fulfil.kind or one.state != "failed")
            self.ledger.require(is_done, one.id, f"remained {one.state}")


@pytest.mark.needs_owner
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", list_seeds())
def test_recovery_never_makes_things_worse(seed, monkeypatch):
    monkeypatch.setattr(_drain, "storage_for_drain", get_mortal_storage)
    monkeypatch.setattr(outcomes, "random", random.Random(seed))  # The jitter of backoffs.
    with simulated_time() as clock:
        simulation = Simulation(seed, clock)
        try:
            simulation.play()
            simulation.report(seed)
        finally:
            print(*(text for _, text in simulation.ledger.events), sep="\n")
            for worker in simulation.workers:
                worker.stop()
