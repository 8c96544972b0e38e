"""Simulations of one order that can stop between two runs, and continue in a process with another release.

Two releases make different writes, so they cannot share a stream of random numbers. Each hazard instead depends on the
seed, the place and how often the job has been there, and each move of the operator on the seed and the turn.
"""

import re
from collections import Counter
from random import Random

from django.contrib.auth.models import Group

from django_belay import conf, current_context
from django_belay._api.fork import prepare_fork
from django_belay.contract.names import job_scope
from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.exceptions import Shutdown
from django_belay.records.job_log import Tail
from django_belay.records.reserved import DIVERGED, LOG_SIGNAL
from tests.integration.api.recovery import edits, probes, shop
from tests.integration.api.recovery.deployments import DeploymentSimulation, ShopWorker
from tests.integration.api.recovery.models import MODELS
from tests.integration.api.recovery.payments import PaymentLedger
from tests.integration.api.recovery.releases import Line, Release
from tests.integration.api.recovery.simulations import SagaSimulation, Simulation, list_jobs
from tests.integration.api.recovery.workers import Declined, MortalStorage, Worker

#: After these turns, nothing more is injected and the operator only lets the jobs finish.
WILD_TURNS = 4
MAX_TURNS, MAX_IDLE = 40, 3
#: Releases may reword their errors, so a story keeps only their classes.
MESSAGE = re.compile(r"(: refused| is \w+: \w+) ?\(.*", re.DOTALL)
#: The primary key of an instance in a log, and the ID of a job in the name of a seat.
KEY = re.compile(r"(?<=Order) [\w-]+(?=>)|\d+/(?=\d+/\d+$)")


class SteadyWorker(Worker):
    """A worker that outlives its simulations, never pauses, and meets the same hazards on every release."""

    rates = {
        "crash": (0, 0.03),
        Shutdown: (0, 0.06),
        ConnectionError: (0.02, 0.08),
        Declined: (0, 0.015),
    }

    def __init__(self):
        super().__init__(None, Random(0))

    def join_simulation(self, relay):
        self.ledger, self.is_calm, self._relay = relay.ledger, False, relay
        self._rates = {event: relay.random.choice(rates) for event, rates in self.rates.items()}

    def _run_attempt(self):
        if conf.get().journal:  # Each simulation has its own.
            self.storage = MortalStorage(storage_for_client().storage, self)
        super()._run_attempt()

    def maybe_die(self, where):
        """Decide the events at this place. A release may add or drop records of its own, so nothing happens there."""
        visits = self._relay.visits
        visits[where] += 1
        self._random = None if "$" in where else Random(f"{self._relay.seed}/{where}/{visits[where]}")
        super().maybe_die(where)

    def _happens(self, event):
        return event != "pause" and self._random is not None and super()._happens(event)


class SteadyShopWorker(SteadyWorker, ShopWorker):
    pass


class Relay:
    """Replaces the course of a simulation with turns, in each of which one job runs once.

    Attributes:
        carried: The attributes that, with those of the ledger, continue the simulation in another process.
    """

    worker_class = SteadyWorker
    carried = ("turns", "visits", "forks")

    def __init__(self, seed, clock, worker):
        self.seed, self.clock, self.random = seed, clock, Random(seed)
        self.ledger, self.workers = self.ledger_class(), [worker]
        self.turns, self.visits, self.forks, self.is_careful = 0, Counter(), 0, True
        worker.join_simulation(self)

    def start(self):
        self.enqueue("order")

    def take_turn(self):
        """Let a job run, and then the operator move. Return whether there is more to do."""
        [worker], length = self.workers, len(self.ledger.events)
        self.turns += 1
        self.random, worker.is_calm = Random(f"{self.seed}/{self.turns}"), self.turns > WILD_TURNS
        for _ in range(MAX_IDLE):
            self.clock.advance(120)
            worker.advance()
            if len(self.ledger.events) > length or not list_jobs(states=INCOMPLETE):
                break
        handles = list_jobs()
        if all(one.state == "succeeded" for one in handles):
            return False
        has_run = len(self.ledger.events) > length
        if not worker.is_calm:
            self.operate()
        if not has_run:
            for cleanup in self.list_failed_cleanups():
                self.retry_job(cleanup)
        if any(one.state == "awaiting" for one in handles):
            self.signal()
        if any(one.state == "paused" for one in handles) and self.turns < 3 * WILD_TURNS:
            for order in list_jobs(states=["paused"]):
                self.unfreeze(order)
        return len(self.ledger.events) > length and self.turns < MAX_TURNS

    def operate(self):
        move = self.random.choices([self.retry, self.fork, self.cancel, None], [6, 3, 1, 6])[0]
        if move:
            move()

    def prepare_fork_slowly(self, *args, **kwargs):
        return prepare_fork(*args, **kwargs)

    def get_outcome(self):
        """Return what must be the same on every release, as lines of text."""
        self.audit()
        story = [MESSAGE.sub(r"\1", text) for _, text in self.ledger.events]
        rows = sorted(KEY.sub("", name) for name in Group.objects.values_list("name", flat=True))
        rows += sorted(str(edits.describe(row)) for model in MODELS for row in model.objects.all())
        jobs = [line for one in list_jobs() for line in self._describe(one)]
        return [*story, *(f"There is a row {row}" for row in rows), *(KEY.sub("", line) for line in jobs)]

    def _describe(self, handle):
        name, storage = self.ledger.name(handle.id), storage_for_client().storage
        yield f"{name} ends {handle.state}"
        if handle.state == "succeeded":
            yield f"{name} has the result {handle.result()}"
        reports = storage.find_signal([job_scope(handle.id)], DIVERGED)
        if reports and reports.payload:
            yield f"{name} has {len(reports.payload)} warnings"
        if log := storage.find_signal([job_scope(handle.id)], LOG_SIGNAL):
            for line in Tail.decode(log.payload).lines:
                yield f"{name} has logged {line.message.content} in attempt {line.attempt}"


class CompensationRelay(Relay, Simulation):
    pass


class SagaRelay(Relay, SagaSimulation):
    pass


def create_meta(seed):
    """Give one order in four a basket, whose keys its job must see in the same order after an upgrade."""
    random = Random(f"{seed}/basket")
    products = random.sample(["tea", "coffee", "buns", "apricots"], 4)
    return {"basket": dict.fromkeys(products, 1)} if random.random() < 0.25 else {}


class ShopLedger(PaymentLedger):
    """Also keeps what ``edits`` and ``probes`` note.

    Attributes:
        changes: By line, the fields that its step has changed, and the status before that.
        awaited: The signal of the latest line that waits.
        keys: The number of each idempotency key that a probe has read.
    """

    def __init__(self):
        super().__init__()
        self.awaited, self.keys = None, {}

    def begin(self, job_id, release):
        super().begin(job_id, release)
        if products := list(current_context().meta.get("basket", ())):
            self.tell(job_id, f"SEES the basket {products}")

    def note_work(self, job_id, purchase):
        self.tell(job_id, f"DOES {purchase}")

    def note_mismatch(self, job_id):
        """The story has it. Whether a guard should have prevented it is for ``DeploymentSimulation`` to judge."""


class ShopRelay(Relay, DeploymentSimulation):
    """The shop's job also edits a model instance and calls probes, and its code changes between runs."""

    ledger_class, worker_class = ShopLedger, SteadyShopWorker
    carried = (*Relay.carried, "releases")

    def __init__(self, seed, clock, worker):
        super().__init__(seed, clock, worker)
        random = self.random
        scopes = Release.create(random).scopes
        if random.random() < 0.6:  # Keep most jobs short.
            scopes = {"job": [line for line in scopes["job"] if line.part not in scopes][:2]}
        for part in ["edit", *random.sample(probes.PROBES, 2)]:
            scope = random.choice(["job", *scopes]) if part in ("read_attempt", "read_key") else "job"
            scopes[scope].insert(random.randint(0, len(scopes[scope])), Line(part))
        self.releases, self.orders = [Release(1, scopes)], 0
        worker.edits = self.edits = edits.Edits.create(random)
        probes.configure_logging(random.choice(probes.FORMATTERS))

    def start(self):
        self.ledger.tell(None, f"has release 1: {self.releases[0].scopes}")
        self.ledger.tell(None, f"edits {self.edits}")
        if not self.edits.is_new:
            self.edits.model.objects.create()
            self.edits.model.objects.update(updated=self.clock.now())
        job = self.random.choice([shop.checkout, shop.checkout, shop.acheckout])
        job = job.using(meta=create_meta(self.seed))
        self.ledger.tell(job.enqueue("order").id, f"is enqueued: {job.kind}")

    def take_turn(self):
        [worker] = self.workers
        worker.installed, worker.stopped_in = self.releases[-1], None
        return super().take_turn()

    def operate(self):
        """Often change the code around the step that the run has left unfinished, usually with a guard."""
        near = self.workers[0].stopped_in
        if self.random.random() < (0.8 if near else 0.1):
            number, is_guarded = self.turns + 1, self.random.random() < 0.85
            self.releases.append(self.releases[-1].change(number, self.random, is_guarded, near))
            self.ledger.tell(None, f"INSTALLS {self.releases[-1]}: {self.releases[-1].scopes}")
        elif self.random.random() < 0.05:
            self.cancel()

    def unfreeze(self, order):
        """First roll back the latest change."""
        if len(self.releases) > 1:
            self.releases.pop()
        super().unfreeze(order)

    def signal(self):
        for order in self.list_orders("awaiting"):
            order.signal("packed")
            self._end_wait(order)

    def _end_wait(self, order):
        """Send the signal that a line of the edits waits for. A webhook first writes the row."""
        name = self.ledger.awaited
        if name and order.job.parent_id is None and not self.visits[name]:
            self.visits[name] += 1
            if name.startswith("webhook"):
                self.ledger.tell(order.id, "is PAID by a webhook")
                self.edits.model.objects.update(status=edits.PAID)
                self.workers[0].check_replay(order.id)
            order.signal(name)


def choose_relay(seed):
    return Random(f"{seed}/class").choices([ShopRelay, SagaRelay, CompensationRelay], [8, 1, 1])[0]
