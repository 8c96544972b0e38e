"""The ticket shop's incidents. Its staff cancels orders and resumes jobs in groups, while old jobs are pruned."""

import re
from io import StringIO

from django.core.management import CommandError, call_command

from django_belay import Budget, bulk, conf
from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.exceptions import (
    BudgetStop,
    ChildrenFailed,
    ChildrenGone,
    JobNotFound,
    ReplayDiverged,
    Shutdown,
    SignalTimeout,
    StepMismatch,
)
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.records.cleanup import is_compensating
from django_belay.records.retention import RetentionPolicy
from tests.integration.api.recovery import tickets
from tests.integration.api.recovery.accidents import ACCIDENTS, DAY_S, AccidentWorker
from tests.integration.api.recovery.simulations import MAX_EVENTS, Simulation, list_jobs
from tests.integration.api.recovery.ticket_ledger import TicketLedger
from tests.integration.api.recovery.workers import Declined

#: A warning names at most five jobs.
MAX_CHILDREN = 3
MAX_ORDERS, MOVES = 2, 24
STILL_WAITING = re.compile(r"the cleanup of job \d+ is awaiting")
ERRORS = (*ACCIDENTS, ChildrenFailed, Declined, SignalTimeout, StepMismatch, ReplayDiverged, tickets.Delayed)
PLENTY = Budget(usd=1000, include_children=True)


class TicketWorker(AccidentWorker):
    installed, checks_replays = None, False
    weak_places = ("in the code", "before undo")
    rates = {
        **AccidentWorker.rates,
        "crash": (0.005, 0.05),
        "likely crash": (0, 0.25),
        Shutdown: (0, 0.02),
        "defect": (0.04, 0.12),
        "likely defect": (0.08, 0.2),
        "fail": (0.1, 0.4),
    }

    def _happens(self, event):
        """Often die once a handler has refunded, before the job is frozen."""
        if event == "crash" and self.job_id and self.ledger.is_given_back(self.job_id):
            event = "likely crash"
        return super()._happens(event)

    def _note_decline(self):
        """It is a decision only if it leaves the job's function."""

    def decides_to_fail(self):
        return self._happens("fail")

    def _judge(self, run):
        ledger, error = self.ledger, run.error
        if run.state == "failed" and "budget_exceeded" in str(error):  # It may not have reached its function.
            ledger.note_exit(run.job_id, BudgetStop({}))
        if isinstance(error, Declined | SignalTimeout) and not ledger.get_aborted(run.job_id):
            ledger.require(run.state in ("failed", "cancelled"), run.job_id, "went on after a decision")
        if run.state in ("paused", "failed"):
            ledger.note_stop(run.job_id, error)
        is_gone = isinstance(error, ChildrenGone | JobNotFound) and ledger.pruned
        ledger.require(error is None or is_gone or isinstance(error, ERRORS), run.job_id, f"raised {error!r}")


class Planner:
    """Writes the plan of one order.

    The program must be correct, so it has at most one handler that refunds, and then waits for all its child jobs.
    """

    def __init__(self, random, jobs):
        self.random, self.jobs, self.children = random, jobs, 0
        self.may_refund = self.must_wait = random.random() < 0.5

    def write_order(self, order):
        return ["pay", *self.write(order, 0, first=1, is_root=True), "send"]

    def write(self, reference, depth, *, is_root, first=0):
        numbers = range(first, first + self.random.choice([1, 1, 2]))
        return [self.write_part(f"{reference}.{number}", depth, is_root) for number in numbers]

    def write_part(self, reference, depth, is_root):
        choice, draw = self.random.choice, self.random.random() + 0.2 * depth
        if draw < 0.55:
            name = choice(["note", "note", "replace", "release", "release", "give_up"])
            if self.may_refund and self.random.random() < 0.7:
                name, self.may_refund = (
                    choice(["refund", "refund_and_withdraw" if is_root else "refund"]),
                    False,
                )
            return [name, [*self.write(reference, depth + 1, is_root=is_root), choice(["compute", "send"])]]
        if draw < 0.9 and self.children < MAX_CHILDREN:
            self.children += 1
            self.jobs[reference] = choice(tickets.JOBS)
            name = choice(["call", "call", "cover", "call" if self.must_wait else "spawn"])
            plan = self.write(reference, depth + 1, is_root=False)
            return [name, [*plan, choice(["issue", "send"])]]
        return choice(["issue", "issue", "send", "send", "compute", "compute", "check", "wait"])


class IncidentSimulation(Simulation):
    """The staff looks at an order before it resumes a job by its ID, but not before a group action."""

    ledger_class, worker_class = TicketLedger, TicketWorker

    def __init__(self, seed, clock):
        super().__init__(seed, clock)
        self.orders, self.defects = 0, {}
        for worker in self.workers:
            worker.defects = self.defects

    def play(self):
        self.enqueue_next()
        weights = {self.work: 22, self.wait: 3, self.signal: 1, self.enqueue_next: 2, self.cancel: 2}
        weights |= {self.neglect: 2, self.fix: 1, self.resume_groups: 2, self.look: 1, self.retry: 1}
        moves = self.random.choices(list(weights), list(weights.values()), k=MOVES)
        for move in (*moves, self.finish, self.audit):
            if not self.ledger.faults:
                move()

    def enqueue_next(self):
        if self.orders == MAX_ORDERS:
            return
        self.orders += 1
        order, job = f"order {self.orders}", self.random.choice(tickets.JOBS)
        plan = Planner(self.random, self.ledger.jobs).write_order(order)
        if usd := self.random.choice([*8 * [None], 1, 2]):
            self.ledger.budgets[order] = usd
            job = job.using(budget=Budget(usd=usd, include_children=True))
        handle = job.enqueue(order, plan)
        self.ledger.tell(handle.id, f"is enqueued: {handle.job.kind} {plan}, budget {usd}")

    def cancel_order(self, order, *, tree=False):
        for one in self.list_orders(*INCOMPLETE):
            if one.id == order.id or (tree and order.id in self.ledger.list_line(one.id)):
                self.ledger.cancelled.add(one.id)
        super().cancel_order(order, tree=tree)

    def fix(self):
        if self.defects:
            self.ledger.tell(None, "is FIXED")
            self.defects.clear()

    def calm(self, is_calm=True):
        for worker in self.workers:
            worker.is_calm = is_calm

    def neglect(self):
        """Let the jobs use up their attempts. Customers may then cancel, and days may pass."""
        self.calm()
        self.settle()
        self.calm(False)
        if self.random.random() < 0.4:
            self.cancel()
        if self.random.random() < 0.3:
            self.prune(self.random.choice([1, 7]))

    def prune(self, days):
        self.wait()
        before = self.note_states()
        self.clock.advance(days * DAY_S)
        # As if the project had set its periods, so that problems are pruned too.
        policy = RetentionPolicy(conf.worker_options().retention_policy.periods)
        while storage_for_client().storage.prune_jobs(policy, now=self.clock.now()):
            pass
        pruned = sorted(before - {one.id for one in list_jobs()})
        self.ledger.pruned.update(pruned)
        self.ledger.tell(None, f"waits for {days} DAYS, and prunes {[*map(self.ledger.name, pruned)]}")

    def note_states(self):
        """Show the ledger all the jobs, and return their IDs."""
        handles = list_jobs()
        for one in handles:
            if not self.ledger.get_aborted(one.id):
                self.ledger.note_state(one.job)
        return {one.id for one in handles}

    def resume_groups(self):
        """Unfreeze all the frozen jobs, and retry all the failed ones."""
        actions = [
            lambda: bulk.unfreeze(bulk.where(states=["paused"])),
            lambda: bulk.retry(bulk.where(states=["failed"])),
        ]
        if self.ledger.budgets:
            actions.append(lambda: bulk.retry(bulk.where(states=["failed"]), budget=PLENTY))
        for action in self.random.sample(actions, len(actions)):
            stopped = {one.id for one in self.list_orders("paused", "failed")}
            for result in action():
                self.ledger.tell(result.job_id, f"is RESUMED in a group: {result.reason or 'done'!s:.70}")
            for one in self.list_orders("ready", "awaiting") if stopped else ():
                if one.id in stopped:
                    self.ledger.note_resumed(one.id)

    def look(self):
        """Look at each frozen job. Cancel it if its order has been refunded, and otherwise resume it by its ID."""
        for one in self.list_orders("paused"):
            if self.ledger.is_given_back(one.id) or self.ledger.list_refunded(one.id):
                self.cancel_order(one, tree=True)
            else:
                self.unfreeze(one)

    def retry(self):
        """Retry a failed child job by its ID, whatever the command's warning says."""
        if failed := [one for one in self.list_orders("failed") if one.job.parent_id]:
            one, errors = self.random.choice(failed), StringIO()
            wait_for_index()
            try:
                call_command("belay_jobs", "retry", str(one.id), stdout=StringIO(), stderr=errors)
            except CommandError as error:
                self.ledger.tell(one.id, f"is RETRIED by its ID: refused ({error!s:.60})")
                return
            self.ledger.tell(one.id, f"is RETRIED by its ID: {errors.getvalue():.70}")
            if errors.getvalue():
                self.ledger.warned.add(one.id)

    def settle(self):
        idle = 0
        while idle < 2 and not self.ledger.faults:
            length = len(self.ledger.events)
            self.work()
            # A cleanup job that only looks at a frozen child again makes no progress.
            if not all(STILL_WAITING.fullmatch(text) for _, text in self.ledger.events[length:]):
                idle = 0
            elif states := {one.state for one in list_jobs(states=["ready", "running", "awaiting"])}:
                idle += 1 if states == {"awaiting"} else 0.25  # A lease expires, and then a backoff ends.
                self.wait()
                self.signal()
            else:
                return
            self.ledger.require(length < MAX_EVENTS, self.ledger.events[-1][0], "never finishes")

    def finish(self):
        """Fix everything, resume the groups, and then look at the jobs that they have skipped."""
        self.calm()
        self.wait()
        self.settle()
        if self.random.random() < 0.5:
            self.prune(self.random.choice([1, 7]))
        self.check_owed_work_is_visible()
        self.fix()
        for action in (
            self.resume_groups,
            self.look,
            self.look,
            *MAX_CHILDREN * [self.give_up],
            self.give_up,
        ):
            if self.list_orders("paused") or (action == self.resume_groups and list_jobs(states=["failed"])):
                action()
                self.settle()
        for cleanup in self.list_failed_cleanups():
            self.ledger.tell(
                cleanup.id, f"is RETRIED: {cleanup.retry(budget=Budget(usd=1000), confirm=True).reason}"
            )
            self.settle()
        for one in list_jobs():
            self.ledger.require(one.is_finished, one.id, f"remained {one.state}")

    def check_owed_work_is_visible(self):
        """A job that has succeeded after a retry with a higher budget owes nothing, although its cleanup has failed."""
        self.note_states()
        ledger = self.ledger
        if failed := [
            one for one in self.list_failed_cleanups() if ledger.is_aborted(ledger.get_aborted(one.id))
        ]:
            wait_for_index()
            texts = {problem.key: problem.text for problem in find_problems()}
            for one in failed:
                is_visible = "Work remains to be undone." in texts.get(f"failing:{one.job.kind}", "")
                self.ledger.require(is_visible, one.id, "has failed without a problem")

    def give_up(self):
        """Cancel the jobs that an unfreeze has not helped, which must say why."""
        for one in self.list_orders("paused"):
            error, children = one.job.errors[-1], storage_for_client().storage.children(one.id)
            # A handler can replace a child's decision with another error, which then recurs.
            recurs = "Delayed" in str(error) and any(self.ledger.has_decided(c.id) for c in children)
            # The failed child of a failed job is pruned in time, even if an ancestor is frozen.
            recurs = recurs or "ChildrenGone" in str(error)
            is_mismatch = not error.get("accident")
            self.ledger.require(recurs or is_mismatch or error.get("no_rerun"), one.id, "is still frozen")
            self.cancel_order(one, tree=True)

    def audit(self):
        self.check_owed_work_is_visible()
        failed = [one for one in self.list_failed_cleanups() if is_compensating(one.job)]
        owing = {self.ledger.get_aborted(one.id) for one in failed}
        for job_id in (
            owing - self.ledger.pruned
        ):  # A shared budget can no longer be raised once its own job has been undone.
            self.ledger.require(self.ledger.is_over_budget(job_id), job_id, "cannot be undone")
        self.ledger.audit(owing)
