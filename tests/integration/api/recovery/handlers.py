"""Orders whose handlers refund, fall back or release a lock, in every way in which a job can make a call.

Each seed has two orders. The first meets one transient error outside its steps, and nobody helps it. It must be delivered,
unless a handler called a step for that error, or the error was in the handler of another that has no record. The second
meets outages and crashes, and a staff that resumes it in every way. It must not be both refunded and delivered. The staff
retries a job by its ID only if no step has refunded it, but doesn't know about refunds by child jobs.
"""

import threading
from collections import Counter
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from django_belay import bulk, current_context, job, step
from django_belay.exceptions import Interrupt, JobError, LeaseLost, SignalTimeout
from tests.integration.api.recovery.ledger import Story
from tests.integration.api.recovery.simulations import Simulation, list_jobs
from tests.integration.api.recovery.workers import Worker

ERRORS = (ConnectionError, LookupError, JobError, SignalTimeout)
WAYS = ("step", "named step", "pool", "thread", "child", "spawn")
MAX_RUNS = 200
#: The simulation that is playing. A handler's threads can't find it through their worker.
current = []


class Section(NamedTuple):
    """A ``try`` statement. Its work is ``plain`` code, a call in one of the ``WAYS`` or a ``timeout``."""

    work: str
    always_fails: bool
    handler: str
    way: str
    waits: bool


def act(order, what):
    """Make a request to the outside world. One that starts with "lack" is always refused."""
    worker = current[0].workers[0]
    worker.hazard(f"before {what}", is_plain=False)
    if what.startswith("lack"):
        raise LookupError(what)
    worker.ledger.act(worker.job_id, order, what)
    worker.pause_or_die(f"after {what}")


@step
def request(order: str, what: str) -> None:
    act(order, what)


@step
def reverse(order: str) -> None:
    act(order, "undo")


@step(undo=reverse)
def pay(order: str) -> None:
    act(order, "pay")


@job(kind="recovery.errand", max_attempts=2, backoff=[1])
def errand(order: str, what: str) -> None:
    request(order, what)


def call_in_thread(function):
    errors = []

    def run():
        try:
            function()
        except (Exception, Interrupt, CancelledError) as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]


def call(way, order, what):
    ctx = current_context()
    current[0].ledger.get_row(ctx.id)  # Otherwise a thread would open a connection to read it.
    match way:
        case "step":
            request(order, what)
        case "named step":
            ctx.step(what, act, order, what)
        case "pool":
            with ThreadPoolExecutor(1) as pool:
                pool.submit(request, order, what).result()
        case "thread":
            call_in_thread(partial(request, order, what))
        case "child":
            ctx.call(errand, order, what)
        case "spawn":
            ctx.spawn(what, errand, {"order": order, "what": what})


def compute(place):
    current[0].workers[0].hazard(place, is_plain=True)


def work(order, number, section):
    if section.work == "timeout":
        current_context().wait_signal(f"paid {number}", timeout=60)
    elif section.work != "plain":
        call(section.work, order, f"{'lack' if section.always_fails else 'work'} {number}")
    elif section.always_fails:
        raise LookupError
    else:
        compute(f"work {number}")


def follow(order, number, section):
    ctx = current_context()
    if section.handler == "release":
        try:
            return work(order, number, section)
        finally:
            call(section.way, order, f"release {number}")
    try:
        work(order, number, section)
    except ERRORS as error:
        if section.handler == "none":
            raise
        call(section.way, order, f"{'fallback' if section.handler == 'fallback' else 'refund'} {number}")
        errand.enqueue(order, f"mail {number}")
        compute(f"handler {number}")
        if section.waits:
            ctx.sleep(f"pause {number}", 60)
        if section.handler == "replace":
            raise RuntimeError from error
        if section.handler == "replace without a cause":
            raise RuntimeError  # noqa: B904
        if section.handler == "refund":
            raise


@job(kind="recovery.prepare", max_attempts=3, backoff=[1])
def prepare(order: str, plan: list) -> None:
    for number, section in enumerate(plan):
        follow(order, number, Section(*section))
        compute(f"after {number}")


@job(kind="recovery.handle", max_attempts=3, backoff=[1])
def handle(order: str, plan: list, has_undo: bool, delegates: bool, delivery: str) -> None:
    pay(order) if has_undo else request(order, "pay")
    if delegates:
        current_context().call(prepare, order, plan)
    else:
        prepare.definition.function(order, plan)
    call(delivery, order, "deliver")


class HandlerLedger(Story):
    def __init__(self):
        super().__init__()
        self.requests = Counter()

    def act(self, job_id, order, what):
        self.requests[order, what] += 1
        self.tell(job_id, f"does {what.upper()}")
        is_lost = self.requests[order, "deliver"] and self.list_refunds(order)
        self.require(not is_lost, job_id, "both refunded and delivered its order")
        self.require(what != "undo", job_id, "undid its order without a decision")

    def list_refunds(self, order):
        """Return the numbers of the sections that have refunded an order."""
        return [int(what[7:]) for one, what in +self.requests if one == order and what.startswith("refund")]


class HandlerWorker(Worker):
    """Raises one error at the place ``transient``. Unless it is calm, it also has outages and crashes."""

    checks_replays, transient = False, None
    rates = {
        "pause": (0,),
        "crash": (0.02, 0.08),
        "likely crash": (0.3, 0.7),
        "plain": (0.4, 0.7),
        "outage": (0.03, 0.15),
    }

    def __init__(self, ledger, random):
        super().__init__(ledger, random)
        self.outages = set()

    def maybe_die(self, where):
        if where.startswith("after refund") and self._happens("likely crash"):
            self.ledger.tell(self.job_id, f"DIES {where}")
            self.is_dead = True
            raise LeaseLost
        super().maybe_die(where)

    def hazard(self, where, *, is_plain):
        self.pause_or_die(where)
        if not is_plain and self._happens("outage"):
            self.outages.add(where)
        if where == self.transient or where in self.outages or (is_plain and self._happens("plain")):
            self.transient = None
            self.ledger.tell(self.job_id, f"gets an error in {where}")
            raise ConnectionError(where)

    def _report(self, run):
        if not self.is_dead:
            self.ledger.tell(run.job_id, f"is {run.state}" + (f": {run.error!r:.160}" if run.error else ""))


class HandlerSimulation(Simulation):
    ledger_class, worker_class = HandlerLedger, HandlerWorker

    def play(self):
        current[:] = [self]
        self.meet_one_error()
        if not self.ledger.faults:
            self.meet_trouble()

    def write_section(self):
        choice = self.random.choice
        work = choice(["plain", "plain", "plain", "step", "named step", "pool", "child", "timeout"])
        always_fails = work == "timeout" or self.random.random() < 0.3
        handlers = ["refund", "refund", "replace", "replace without a cause", "fallback", "release", "none"]
        handler = "fallback" if always_fails else choice(handlers)
        return Section(work, always_fails, handler, choice(WAYS), self.random.random() < 0.3)

    def enqueue(self, order):
        random = self.random
        plan = [self.write_section() for _ in range(random.choice([1, 2, 2]))]
        options = random.random() < 0.7, random.random() < 0.3, random.choice(WAYS)
        job = handle.enqueue(order, list(map(list, plan)), *options)
        self.ledger.tell(job.id, f"is enqueued: {plan}, {options}")
        return job, plan

    def meet_one_error(self):
        worker, (job, plan) = self.workers[0], self.enqueue("calm")
        number = self.random.randrange(len(plan))
        section, place = plan[number], self.random.choice(["work", "handler", "handler", "after"])
        worker.is_calm, worker.transient = True, f"{place} {number}"
        self.settle()
        was_raised, worker.transient = worker.transient is None, None
        may_stop = section.work == "plain" and section.handler != "none" and place != "after"
        is_delivered = job.refresh().state == "succeeded" and self.ledger.requests["calm", "deliver"]
        self.ledger.require(is_delivered or (was_raised and may_stop), job.id, "was stopped by one error")
        for (_, what), count in self.ledger.requests.items():
            self.ledger.require(count == 1, job.id, f"did {what} {count} times")

    def meet_trouble(self):
        worker, (job, plan) = self.workers[0], self.enqueue("troubled")
        for turn in range(5):
            worker.is_calm = turn > 1
            self.settle()
            worker.outages.clear()
            for action in self.random.sample([self.resume_groups, self.unfreeze_each, self.look], 3):
                action(plan)
                self.settle()
        if job.refresh().state != "succeeded" and not self.ledger.list_refunds("troubled"):
            # A rerun is refused after a child job, and doesn't follow an error without a cause.
            excuses = [
                one for one in plan if one.way in ("child", "spawn") or one.handler.endswith("a cause")
            ]
            # A parent that has failed by its child's failure needs a retry with its children.
            has_failed_child = any(one.job.parent_id for one in list_jobs(states=["failed"]))
            self.ledger.require(excuses or has_failed_child, job.id, f"remained {job.state}")

    def list_stopped(self, *states):
        return [one for one in list_jobs(states=states) if one.job.input["order"] == "troubled"]

    def resume_groups(self, plan):
        results = [*bulk.retry(bulk.where(states=["failed"])), *bulk.unfreeze(bulk.where(states=["paused"]))]
        for result in results:
            self.ledger.tell(result.job_id, f"is RESUMED in a group: {result.reason or 'done'!s:.70}")

    def unfreeze_each(self, plan):
        for one in self.list_stopped("paused"):
            self.ledger.tell(one.id, "is UNFROZEN by its ID")
            one.unfreeze()

    def look(self, plan):
        if all(plan[number].way in ("child", "spawn") for number in self.ledger.list_refunds("troubled")):
            for one in reversed(self.list_stopped("paused", "failed")):
                self.ledger.tell(one.id, f"is RETRIED by its ID: {one.retry().reason or 'done'!s:.70}")

    def settle(self):
        for _ in range(MAX_RUNS):
            if self.ledger.faults or not list_jobs(states=["ready", "running", "awaiting"]):
                return
            length = len(self.ledger.events)
            self.clock.advance(120)
            self.workers[0].advance()
            if len(self.ledger.events) == length and not list_jobs(states=["ready", "running"]):
                return  # A parent waits for a child job that is frozen.
        self.ledger.require(False, self.ledger.events[-1][0], "never finishes")
