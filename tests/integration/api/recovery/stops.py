"""Customers change their carts and deadlines pass, while the staff cancels, retries, unfreezes and dismisses jobs."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import current_thread

from django.db import connection, connections, transaction

from django_belay import bulk, client, conf
from django_belay.contract.error_entry import is_dismissed
from django_belay.contract.state import is_terminal
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.exceptions import ChildrenFailed, JobError, Shutdown
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.records.cleanup import is_compensating, is_unfinished_cleanup
from tests.integration.api.recovery import carts
from tests.integration.api.recovery.accidents import DEFECTS, AccidentWorker
from tests.integration.api.recovery.cart_ledger import ABORTED, CartLedger, is_stopping
from tests.integration.api.recovery.simulations import MAX_EVENTS, Simulation
from tests.integration.api.recovery.workers import STOPPED_EARLY, Declined

MAX_ORDERS, MAX_CHILDREN, MOVES, MAX_REPAIRS = 5, 3, 40, 12
#: Time passes in ticks during a run, but never for as long as its lease.
LEASE_S, TICK_S = 100, 20
DURATIONS = (10, 30, 130, 400)
#: How the messages of the injected errors begin.
PLACES = ("before ", "after ", "in the code")


class CartWorker(AccidentWorker):
    """A worker that can also pause or die in the middle of a sweep or of a tree's cancellation.

    Attributes:
        sweeps: Whether its next attempt begins with a sweep. Most of a real worker's don't.
    """

    installed, checks_replays, runs, sweeps = None, False, 0, True
    fragile_writes = (*AccidentWorker.fragile_writes, "control", "write_signal", "put_marks")
    weak_places = ("before undo",)
    rates = {
        **AccidentWorker.rates,
        "pause": (0.04, 0.15),
        "crash": (0.003, 0.02),
        Shutdown: (0, 0.02),
        ConnectionError: (0, 0.03),
        "defect": (0, 0.03),
        "likely defect": (0.02, 0.15),
        "fail": (0.3, 0.7),
    }

    def _run_attempt(self):
        self.started_at, self.runs = conf.clock().now(), self.runs + 1
        super()._run_attempt()

    def _note_decline(self):
        """The ledger doesn't judge decisions."""

    def decides_to_fail(self):
        return self._happens("fail")

    def _judge(self, run):
        error = run.error
        is_injected = isinstance(error, (*DEFECTS, Declined)) and str(error).startswith(PLACES)
        is_expected = is_injected or isinstance(error, JobError | ChildrenFailed | None)
        self.ledger.require(is_expected or STOPPED_EARLY in str(error), run.job_id, f"raised {error!r}")
        self.ledger.note_end(run.job_id, run.state)


def sweep_if_wanted(sweeper, reconcile=Sweeper.reconcile):
    """Stand in for ``Sweeper.reconcile()``."""
    return current_thread().sweeps and reconcile(sweeper)


class Planner:
    """Writes the plan of one order, and gives some of its jobs a deadline."""

    def __init__(self, random, ledger):
        self.random, self.ledger, self.children = random, ledger, 0

    def write_job(self, reference, depth=0):
        choice = self.random.choice
        if self.random.random() < (0.15 if depth else 0.4):
            self.ledger.durations[reference] = choice(DURATIONS)
        plan = []
        if self.random.random() < 0.15:  # A job can't continue once it has work to undo.
            has_child = self.children < MAX_CHILDREN and self.random.random() < 0.6
            plan = [self.write_child(f"{reference}.0", depth, ["spawn"]) if has_child else "wait", "continue"]
        plan.append(choice(["pay", "pay", "pay", "issue", "send"]))
        for _ in range(choice([1, 2])):
            plan.append(self.write_part(f"{reference}.{len(plan)}", depth))
        return [*plan, choice(["issue", "send"])]

    def write_part(self, reference, depth):
        choice, draw = self.random.choice, self.random.random()
        if draw < 0.1:
            return ["apologize", [self.write_part(f"{reference}.0", depth)]]
        if draw < 0.7 - 0.25 * depth and self.children < MAX_CHILDREN:
            return self.write_child(reference, depth, ["call", *carts.CHILDREN])
        return choice(["wait", "wait", "wait", "sleep", "issue", "compute", "check", "call_again"])

    def write_child(self, reference, depth, ways):
        self.children += 1
        self.ledger.jobs[reference] = self.random.choice([carts.buy, carts.buy, carts.abuy])
        return [self.random.choice(ways), self.write_job(reference, depth + 1)]


class Request:
    """A transaction on another connection, which stays open during later moves."""

    def __init__(self, function):
        self._thread, self._stack = ThreadPoolExecutor(1), ExitStack()
        self._thread.submit(self._stack.enter_context, transaction.atomic()).result()
        self.result = self._thread.submit(function).result()

    def end(self, *, commits):
        self._thread.submit(transaction.set_rollback, not commits).result()
        self._thread.submit(self._stack.close).result()
        self._thread.submit(connections.close_all).result()
        self._thread.shutdown()


class StopSimulation(Simulation):
    """Most orders are for the same cart. The staff acts on any job, whatever has become of its relatives."""

    ledger_class, worker_class = CartLedger, CartWorker

    def __init__(self, seed, clock):
        super().__init__(seed, clock)
        self.orders, self.defects, self.request, self.idle_at = 0, {}, None, None
        for worker in self.workers:
            worker.defects = self.defects

    def play(self):
        weights = {self.work: 30, self.tick: 3, self.wait: 2, self.signal: 2, self.fix: 0.5, self.neglect: 1}
        calls = {self.call: 2, self.burst: 0.7, self.roll_back: 0.5, self.call_slowly: 1, self.call_anew: 0.5}
        staff = {self.cancel: 2, self.retry: 2.5, self.resume: 1, self.resume_groups: 0.5, self.repair: 1}
        staff[self.waver] = 1
        for group in (calls, staff):
            factor = self.random.choice([0.3, 1, 2])
            weights |= {move: weight * factor for move, weight in group.items()}
        moves = self.random.choices(list(weights), list(weights.values()), k=MOVES)
        try:
            for move in (self.call, *moves, self.end_request, self.finish, self.ledger.audit):
                if not self.ledger.faults:
                    move()
        finally:
            if self.request:
                self.request.end(commits=False)

    # The workers and the clock.

    def work(self):
        """Move a worker, unless a sweep has found nothing to do and nothing has happened since."""
        worker, length, now = self.random.choice(self.workers), len(self.ledger.events), self.clock.now()
        if worker.is_busy:
            self.advance(worker)
        elif length != self.idle_at:
            is_due = any(
                row.state == "ready" and (row.ready_at or now) <= now for row in self.list_unfinished()
            )
            worker.sweeps = not is_due or self.random.random() < 0.2
            self.advance(worker)
            if worker.sweeps and len(self.ledger.events) == length:
                self.idle_at = length

    def advance(self, worker):
        worker.advance()
        self.ledger.observe()

    def tick(self):
        starts = [worker.started_at for worker in self.workers if worker.is_busy]
        if all((self.clock.now() - start).total_seconds() + TICK_S < LEASE_S for start in starts):
            self.pass_time(TICK_S)

    def end_runs(self):
        for worker in self.workers:
            while worker.is_busy:
                self.advance(worker)

    def wait(self):
        self.end_runs()
        self.pass_time(LEASE_S + TICK_S)

    def pass_time(self, seconds):
        self.ledger.tell(None, f"sees {seconds} SECONDS pass")
        self.clock.advance(seconds)

    def signal(self):
        for row in self.list_rows("awaiting"):
            if (row.await_name or "").startswith("order"):
                self.ledger.tell(row.id, "is SIGNALLED")
                client.signal(row.id, row.await_name)

    def fix(self):
        if self.defects:
            self.ledger.tell(None, "is FIXED")
            self.defects.clear()

    # The customers.

    def prepare_call(self, cart="cart", *, replaces=True):
        """Return the reference of a new order, and a function that makes its call."""
        self.orders += 1
        order = f"order {self.orders}"
        plan = Planner(self.random, self.ledger).write_job(order)
        deadline = self.ledger.durations.get(order)
        job = carts.buy.using(unique=carts.newest(cart) if cart and replaces else cart, deadline=deadline)
        self.ledger.tell(None, f"gets a CALL for {order}: {plan}, key {cart}, deadline {deadline}")
        return order, lambda: job.enqueue(order, plan)

    def commit(self, *orders, cart="cart", replaces=True):
        """Show the ledger the calls of a transaction that has ended."""
        for order in orders:
            self.ledger.tell(None, f"sees the COMMIT of {order}" + ("" if replaces else ", a plain call"))
            self.ledger.note_call(order, cart, replaces=replaces)
        self.ledger.observe()
        for order in orders:
            self.ledger.check_replaced(order)

    def call(self):
        if self.orders < MAX_ORDERS:
            cart = self.random.choice([*5 * ["cart"], None])
            order, enqueue = self.prepare_call(cart)
            self.ledger.require(not enqueue().duplicate, None, f"dropped {order} as a duplicate")
            self.commit(order, cart=cart, replaces=cart is not None)

    def burst(self):
        """Make several calls in one transaction, some of them in savepoints that are rolled back."""
        kept = []
        with transaction.atomic():
            for _ in range(min(3, MAX_ORDERS - self.orders)):
                order, enqueue = self.prepare_call()
                with transaction.atomic():
                    enqueue()
                    if self.random.random() < 0.3:
                        transaction.set_rollback(True)
                    else:
                        kept.append(order)
        self.commit(*kept)

    def roll_back(self):
        if self.orders < MAX_ORDERS:
            with transaction.atomic():
                self.prepare_call()[1]()
                transaction.set_rollback(True)
            self.commit()

    def call_slowly(self):
        """Begin a call's transaction, or end it. On SQLite it would block all the other writers."""
        if self.request:
            self.end_request()
        elif connection.vendor == "sqlite":
            self.call()
        elif self.orders < MAX_ORDERS:
            order, enqueue = self.prepare_call()
            self.request = Request(lambda: enqueue() and order)

    def end_request(self):
        if self.request:
            request, self.request, commits = self.request, None, self.random.random() < 0.8
            request.end(commits=commits)
            self.commit(*([request.result] if commits else []))

    def call_anew(self):
        """Cancel the cart's orders, and make a call that doesn't replace."""
        if self.orders < MAX_ORDERS:
            for order, call in self.ledger.calls.items():
                if call.cart and self.ledger.is_holding(order):
                    self.cancel_row(self.ledger.latest[order], tree=False)
            order, enqueue = self.prepare_call(replaces=False)
            self.ledger.require(not enqueue().duplicate, None, f"dropped {order} as a duplicate")
            self.commit(order, replaces=False)

    # The staff.

    def list_rows(self, *states):
        return [row for row in self.ledger.latest.values() if row.state in states]

    def list_unfinished(self):
        rows = (*self.ledger.latest.values(), *self.ledger.others.values())
        return [row for row in rows if not is_terminal(row.state)]

    def list_failed_cleanups(self):
        return [
            row
            for row in self.ledger.others.values()
            if is_unfinished_cleanup(row.kind, row.state, row.errors)
            if row.state in ABORTED and not is_dismissed(row.errors)
        ]

    def cancel(self):
        if rows := self.list_rows("ready", "running", "awaiting", "held", "paused"):
            self.cancel_row(self.random.choice(rows), tree=self.random.random() < 0.3)

    def cancel_row(self, row, *, tree):
        self.ledger.tell(row.id, f"({row.state}) is CANCELLED{' with its children' if tree else ''}")
        self.ledger.note_cancel(row.input["order"], tree=tree)
        client.cancel(row.id, tree=tree)
        self.ledger.observe(
            chosen=self.ledger.list_tree(row.input["order"]) if tree else [row.input["order"]]
        )

    def retry(self):
        if rows := self.list_rows(*ABORTED):
            self.resume_row(client.retry, self.random.choice(rows))

    def waver(self):
        """Cancel a job, retry it and cancel it again, so that the cleanup jobs of two aborts exist."""
        if rows := self.list_rows("awaiting"):
            reference = self.random.choice(rows).input["order"]
            self.cancel_row(self.ledger.latest[reference], tree=self.random.random() < 0.3)
            self.work()
            self.resume_row(client.retry, self.ledger.latest[reference])
            self.cancel_row(self.ledger.latest[reference], tree=False)

    def resume(self):
        if rows := self.list_rows("paused"):
            self.resume_row(client.unfreeze, self.random.choice(rows))

    def resume_row(self, action, row):
        """Retry or unfreeze a job. If it is overdue, that must take a new deadline."""
        ledger, reference = self.ledger, row.input["order"]
        result, seconds = action(row.id, confirm=True), "kept"
        if ledger.is_overdue(reference):
            ledger.require(not result.done, row.id, "was resumed although it was overdue")
            seconds = self.random.choice([None, *DURATIONS[1:]])
            result = action(row.id, confirm=True, deadline=seconds)
            if result.done:
                ledger.set_deadline(reference, seconds, self.clock.now())
                for one in ledger.list_tree(reference)[1:]:  # The action may have renewed theirs too.
                    if ledger.is_overdue(one):
                        ledger.set_deadline(one, None, None)
        ledger.tell(
            row.id, f"gets {action.__name__.upper()}, deadline {seconds}: {result.reason or 'done'!s:.60}"
        )
        if result.done and action is client.retry:
            ledger.note_retry(reference)
        ledger.observe(chosen={reference} if result.done else ())

    def resume_groups(self):
        results = [*bulk.unfreeze(bulk.where(states=["paused"])), *bulk.retry(bulk.where(states=["failed"]))]
        for result in results:
            self.ledger.tell(result.job_id, f"is RESUMED in a group: {result.reason or 'done'!s:.60}")
            reference = self.ledger.get_reference(result.job_id)
            if result.done and reference in self.ledger.calls and result.job_id not in self.ledger.others:
                self.ledger.note_retry(reference)
        self.ledger.observe(chosen={self.ledger.get_reference(one.job_id) for one in results if one.done})

    def repair(self):
        """Retry or dismiss a failed cleanup job."""
        if rows := self.list_failed_cleanups():
            row, action = (
                self.random.choice(rows),
                self.random.choice([client.retry, client.retry, client.dismiss]),
            )
            result = action(row.id)
            self.ledger.tell(row.id, f"gets {action.__name__.upper()}: {result.reason or 'done'!s:.60}")
            if action is client.dismiss and is_compensating(row):
                self.ledger.dismissed.add(self.ledger.get_reference(row.id))
            self.ledger.observe()

    # The end.

    def calm(self, is_calm=True):
        for worker in self.workers:
            worker.is_calm = is_calm

    def neglect(self):
        """Let the jobs run until they all wait, so that those with a defect use up their attempts."""
        self.calm()
        for _ in range(2):
            self.run_due()
            self.tick()
        self.run_due()
        self.calm(False)

    def run_due(self):
        """Run jobs until a sweep finds nothing to do."""
        ledger = self.ledger
        self.end_runs()
        for _ in range(MAX_EVENTS):
            if ledger.faults or self.idle_at == len(ledger.events):
                return
            self.work()
        ledger.require(False, ledger.events[-1][0], "never finishes")

    def settle(self):
        """Run all the jobs that need no person. A cleanup job that only looks at a frozen job again makes no progress."""
        self.run_due()
        idle = 0
        while idle < 2 and self.list_unfinished() and not self.ledger.faults:
            before = self.describe_states()
            self.signal()
            self.run_due()
            if self.describe_states() == before:
                self.wait()
                self.run_due()
            idle = idle + 1 if self.describe_states() == before else 0

    def describe_states(self):
        jobs = [
            (row.id, row.state, row.attempt, row.await_name, row.ready_at)
            for row in self.ledger.latest.values()
        ]
        return jobs, [(row.id, row.state, len(row.errors or ())) for row in self.ledger.others.values()]

    def check_reported(self):
        """Whatever has not ended must wait for a frozen job or a failed cleanup job, which is reported as a problem."""
        ledger, frozen, failed = self.ledger, self.list_rows("paused"), self.list_failed_cleanups()
        blocked = {ledger.get_order(row.id) for row in (*frozen, *failed)}
        for row in self.list_unfinished():
            order = ledger.get_order(row.id)
            is_held = row.state == "held" and any(ledger.calls[one].cart for one in blocked)
            ledger.require(order in blocked or is_held, row.id, f"remained {row.state} without a reason")
            if row.id not in ledger.others and row.state != "paused":
                ledger.require(not is_stopping(row), row.id, "has not stopped")
                ledger.require(not ledger.is_overdue(row.input["order"]), row.id, "has outlived its deadline")
        if blocked:
            wait_for_index()
            keys = {problem.key for problem in find_problems()}
            for row in (*frozen, *failed):
                ledger.require(
                    any(key.startswith((f"failing:{row.kind}", f"mismatch:{row.kind}")) for key in keys),
                    row.id,
                    f"is not in {keys}",
                )
            for row in frozen:
                is_reported = f"overdue-frozen:{row.kind}" in keys or not ledger.is_overdue(
                    row.input["order"]
                )
                ledger.require(is_reported, row.id, "is not reported as overdue")

    def finish(self):
        """Let everything end that can. Then fix the defects, and deal with each frozen job and failed cleanup job."""
        self.calm()
        self.settle()
        if not self.ledger.faults:
            self.check_reported()
        self.fix()
        for _ in range(MAX_REPAIRS):
            if self.ledger.faults or not (self.list_rows("paused") or self.list_failed_cleanups()):
                break
            for row in self.list_rows("paused"):
                if self.random.random() < 0.4:
                    self.cancel_row(row, tree=False)
                else:
                    self.resume_row(client.unfreeze, row)
            self.repair()
            self.settle()
        for row in [] if self.ledger.faults else self.list_unfinished():
            self.ledger.require(False, row.id, f"remained {row.state}")
