"""An operator who retries, unfreezes, forks, replaces and cancels jobs at random while two workers run them."""

import random
from unittest.mock import patch

import pytest

from django_belay import Budget, client
from django_belay._api import fork
from django_belay._api.fork import prepare_fork
from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError
from django_belay.records.fork import list_points
from tests.integration.api.recovery import jobs, sagas
from tests.integration.api.recovery.ledger import Ledger
from tests.integration.api.recovery.saga_ledger import SagaLedger
from tests.integration.api.recovery.workers import STOPPED_EARLY, Worker

ORDERS, MOVES, MAX_FORKS, MAX_EVENTS = 2, 50, 5, 1000
PLENTY = Budget(usd=1000)


def list_jobs(**filters):
    return sorted(client.list_jobs(limit=1000, **filters), key=lambda handle: handle.id)


class Simulation:
    """The orders use ``ctx.on_abort()``."""

    ledger_class, worker_class = Ledger, Worker

    def __init__(self, seed, clock):
        self.random, self.clock, self.ledger = random.Random(seed), clock, self.ledger_class()
        self.forks = 0
        self.workers = [self.worker_class(self.ledger, self.random) for _ in range(2)]

    def play(self):
        for order in range(ORDERS):
            self.enqueue(f"order {order}")
        weights = {self.work: 12, self.wait: 2, self.fork: 5, self.retry: 2, self.cancel: 1, self.signal: 1}
        weights[self.resume] = 1
        for move in self.random.choices(list(weights), list(weights.values()), k=MOVES):
            if not self.ledger.faults:
                move()
        if not self.ledger.faults:
            self.finish()
            self.audit()

    def audit(self):
        self.ledger.audit({one.id: one.result() for one in self.list_orders("succeeded")})

    def report(self, seed):
        """Fail with the story of the first fault's order. The captured output has that of all orders."""
        if self.ledger.faults:
            job_id, fault = self.ledger.faults[0]
            lines = [f"Seed {seed}: {fault}.", *self.ledger.summarize(job_id)]
            for one in list_jobs():
                if self.ledger.get_order(one.id) == self.ledger.get_order(job_id):
                    names = [step.name for step in storage_for_client().storage.get_steps(one.id)]
                    lines.append(f"Records of {self.ledger.name(one.id)} ({one.id}, {one.state}): {names}")
            pytest.fail("\n  ".join(lines), pytrace=False)

    def list_orders(self, *states):
        orders = [one for one in list_jobs() if not self.ledger.get_aborted(one.id)]
        return [one for one in orders if not states or one.state in states]

    def list_forkable(self):
        return self.list_orders()

    def list_retryable(self):
        return self.list_orders("failed", "cancelled") + self.list_failed_cleanups()

    def list_failed_cleanups(self):
        """Return those that a retry can finish."""
        failed = [one for one in list_jobs(states=["failed"]) if self.ledger.get_aborted(one.id)]
        return [one for one in failed if STOPPED_EARLY not in str(one.job.errors[-1])]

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

    def fork(self, original=None):
        # A job that is between its work and the declaration has no compensation that a fork could take over.
        unprotected = {worker.unprotected_job for worker in self.workers}
        original = original or self.random.choice(self.list_forkable())
        steps = storage_for_client().storage.get_steps(original.id)
        if original.id in unprotected or not steps or self.forks >= MAX_FORKS:
            return
        points = [*list_points(original.job, steps), None]
        [point] = self.random.choices(points, range(1, len(points) + 1))  # Later points keep more.
        if "two_seats_in_block" in original.job.input["plan"] and "insert_and_declare" in (point or ""):
            return  # A limit of on_abort(): the kept seat makes a rollback keep the other seat's compensation.
        with patch.object(fork, "prepare_fork", self.prepare_fork_slowly):
            self.fork_order(original, point, self.random.choice([None, PLENTY]))

    def should_replace(self, original):
        return self.random.random() < 0.4

    def fork_order(self, original, point, budget):
        replace = self.should_replace(original)
        event = f"({original.state}) is {'REPLACED' if replace else 'FORKED'} from {point}"
        try:
            handle = original.fork(point, budget=budget, replace=replace, confirm=True)
        except BelayError as error:
            self.ledger.tell(original.id, f"{event}: refused ({error!s:.60})")
            return None
        self.forks += 1
        self.ledger.tell(original.id, f"{event}: {self.ledger.name(handle.id)}")
        self.ledger.note_fork(original, handle.id, replace=replace)
        return handle

    def prepare_fork_slowly(self, *args, **kwargs):
        """Let the workers move after a fork has read its original, and before it is stored."""
        prepared = prepare_fork(*args, **kwargs)
        for _ in range(self.random.choice([0, 0, 2])):
            self.random.choice(self.workers).advance()
        return prepared

    def retry(self):
        if handles := self.list_retryable():
            self.retry_job(self.random.choice(handles))

    def retry_job(self, handle):
        is_done = handle.retry(
            budget=None if handle.job.budget_usd_micros is None else PLENTY, confirm=True
        ).done
        self.ledger.tell(handle.id, f"is RETRIED{'' if is_done else ': refused'}")
        if is_done:
            self.ledger.note_retry(handle.id)

    def resume(self):
        for order in self.list_orders("paused"):
            self.unfreeze(order)

    def unfreeze(self, order):
        self.ledger.tell(order.id, "is RESUMED")
        if not order.retry(confirm=True).done:  # That continues a job that its handler has stopped.
            order.unfreeze(confirm=True)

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
        self.settle()

    def settle(self):
        idle = 0
        while idle < 2 and not self.ledger.faults:
            length = len(self.ledger.events)
            self.wait()
            self.signal()
            self.resume()
            for cleanup in self.list_failed_cleanups():
                self.retry_job(cleanup)
            self.work()
            self.ledger.require(length < MAX_EVENTS, self.ledger.events[-1][0], "never finishes")
            idle = idle + 1 if len(self.ledger.events) == length else 0
        for one in list_jobs():
            self.ledger.require(one.is_finished, one.id, f"remained {one.state}")


class SagaSimulation(Simulation):
    """The orders use ``@step(undo=...)``. A careful operator never lets two jobs of an order go on."""

    ledger_class = SagaLedger

    def __init__(self, seed, clock):
        super().__init__(seed, clock)
        self.is_careful = self.random.random() < 0.7

    def should_replace(self, original):
        must_replace = self.is_careful and original.state not in ("failed", "cancelled")
        return must_replace or super().should_replace(original)

    def enqueue(self, order):
        choice = self.random.choice
        job, parts = sagas.travel, [*sagas.SYNC_PARTS, sagas.locked]
        if self.random.random() < 0.3:
            job, parts = sagas.atravel, [*sagas.ASYNC_PARTS, sagas.atomic_seat, sagas.mixed_block]
        plan = [part.__name__ for part in self.random.sample(parts, choice([2, 3]))]
        key, usd = choice([None, None, "account"]), choice([None, None, None, "0.5", "2.5"])
        handle = job.using(budget=Budget(usd=usd)).enqueue(order, plan, key)
        self.ledger.tell(handle.id, f"is enqueued: {job.kind} {plan}, serial key {key}, budget {usd}")

    def list_forkable(self):
        """Leave out children, whose forks have no parent."""
        roots = [one for one in self.list_orders() if one.job.parent_id is None]
        return self.list_latest(roots) if self.is_careful else roots

    def work(self):
        """Often fork a job while it is in the middle of an attempt."""
        super().work()
        running = [worker.job_id for worker in self.workers if worker.job_id]
        if running and self.random.random() < 0.3:
            for original in self.list_forkable():
                if original.id in running:
                    self.fork(original)

    def list_latest(self, handles):
        return list({one.job.input["order"]: one for one in handles if one.job.parent_id is None}.values())

    def list_retryable(self):
        aborted = [one for one in self.list_forkable() if one.state in ("failed", "cancelled")]
        return aborted + 4 * self.list_failed_cleanups()

    def finish(self):
        """Then finish each aborted order with a default fork, unless a person has to choose the point."""
        super().finish()
        self.audit()
        for original in self.list_latest(self.list_orders()):
            needs_choice = {"locked", "alocked", "child"} & set(original.job.input["plan"])
            if original.state == "succeeded" or needs_choice or self.ledger.faults:
                continue
            handle = self.fork_order(original, None, PLENTY)
            self.ledger.require(handle, original.id, "cannot be forked")
            self.settle()
            finished = [one.job.input["order"] for one in self.list_orders("succeeded")]
            self.ledger.require(original.job.input["order"] in finished, original.id, "was forked in vain")
