"""A team that deploys and rolls back at random, while two workers run its orders."""

import re
from io import StringIO

from django.core.management import call_command

from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.engine.run import current_run
from django_belay.exceptions import JobError, ReplayDiverged, Shutdown, SignalTimeout, StepMismatch
from django_belay.problems import find_problems
from tests.integration.api.recovery import shop
from tests.integration.api.recovery.payments import PaymentLedger
from tests.integration.api.recovery.releases import PAYMENTS, Release
from tests.integration.api.recovery.simulations import MAX_EVENTS, Simulation, list_jobs
from tests.integration.api.recovery.workers import Declined, Worker

MAX_RELEASES = 8
#: The last function in a call's name, without which it is a position, and the call that a refusal names.
CALL = re.compile(r"\w+(?=#\d+$)")
UNREACHED = re.compile(r"without reaching '(.+?)', which an earlier run started")


class ShopWorker(Worker):
    """A worker whose code can change between attempts.

    Attributes:
        release: The code of its current attempt.
        installed: The code of its next attempt.
        stopped_in: The scope and the part that it has last left unfinished.
    """

    stopped_in = None
    #: The errors that a run may end with, although they decide nothing.
    accidents = (ConnectionError, JobError)
    rates = {
        "pause": (0.05, 0.2),
        "crash": (0.01, 0.03),
        Shutdown: (0.05, 0.2),
        ConnectionError: (0.03, 0.1),
        Declined: (0, 0.02),
    }

    def _run_attempt(self):
        self.release = self.installed
        super()._run_attempt()

    def has_code_of(self, job_id):
        return {release.number for release in self.ledger.releases[job_id]} == {self.release.number}

    def _report(self, run):
        if self.is_dead:
            return
        self.ledger.tell(run.job_id, f"is {run.state}" + (f": {run.error!r:.200}" if run.error else ""))
        self._judge(run)

    def _judge(self, run):
        ledger, error = self.ledger, run.error
        if isinstance(error, StepMismatch | ReplayDiverged):
            ledger.note_mismatch(run.job_id)
        elif isinstance(error, Declined | SignalTimeout) or (
            isinstance(error, JobError) and ledger.has_decided(error.job_id)
        ):
            ledger.require(run.state in ("failed", "cancelled"), run.job_id, "went on after a decision")
        else:
            ledger.require(
                error is None or isinstance(error, self.accidents), run.job_id, f"raised {error!r}"
            )
        if run.state == "failed":
            ledger.require_decision_or_no_work(run.job_id, "failed")

    def hazard(self, where):
        """Also stop cleanly, as a worker does when its grace period ends."""
        try:
            super().hazard(where)
        except (ConnectionError, Declined) as error:
            self.ledger.tell(self.job_id, f"gets {error!r}")
            if isinstance(error, Declined):
                self._note_decline()
            raise
        if self._happens(Shutdown):
            self.ledger.tell(self.job_id, f"is STOPPED {where}")
            current_run.get().pending = Shutdown
            raise Shutdown

    def _note_decline(self):
        self.ledger.note_decision(self.job_id, "gives up")


class DeploymentSimulation(Simulation):
    """The code changes under the orders. In some seeds, the team follows the manual, and no job may differ from its history."""

    ledger_class, worker_class = PaymentLedger, ShopWorker
    max_orders, moves = 3, 60

    def __init__(self, seed, clock):
        super().__init__(seed, clock)
        self.releases = [self.create_release()]
        self.is_careful = self.random.random() < 0.25
        self.orders = 0
        self.ledger.tell(None, f"has {self.releases[0]}: {self.releases[0].scopes}")
        self.install(self.releases[0], self.workers)

    def create_release(self):
        return Release.create(self.random)

    def weigh_moves(self):
        weights = {self.work: 24, self.wait: 5, self.signal: 2, self.enqueue_next: 3, self.deploy: 2}
        return weights | {self.finish_rollout: 2, self.roll_back: 2, self.resume: 1, self.cancel: 0.3}

    def play(self):
        self.enqueue_next()
        weights = self.weigh_moves()
        for move in self.random.choices(list(weights), list(weights.values()), k=self.moves):
            if not self.ledger.faults:
                move()
        if not self.ledger.faults:
            self.finish()
        if not self.ledger.faults:
            self.audit()

    def work(self):
        """Often change the code around a step that a run has just left unfinished."""
        worker = self.random.choice(self.workers)
        worker.stopped_in = None
        worker.advance()
        if worker.stopped_in and self.random.random() < 0.6:
            self.deploy(worker.stopped_in)

    def enqueue_next(self):
        if self.orders < self.max_orders:
            self.orders += 1
            job = self.random.choice([shop.checkout, shop.acheckout])
            self.ledger.tell(job.enqueue(f"order {self.orders}").id, f"is enqueued: {job.kind}")

    def install(self, release, workers):
        self.current = release
        for worker in workers:
            worker.installed = release

    def deploy(self, near=None):
        """Change the code. Unless the team is careful, one worker may keep its old code for a while."""
        if len(self.releases) < MAX_RELEASES and not self.workers[0].is_calm:
            is_guarded = self.is_careful or self.random.random() < 0.3
            self.roll_out(self.change(len(self.releases) + 1, is_guarded, near))

    def change(self, number, is_guarded, near):
        return self.current.change(number, self.random, is_guarded, near)

    def roll_out(self, release):
        self.releases.append(release)
        self.ledger.tell(None, f"INSTALLS {release}: {release.scopes}")
        self.install(release, self.workers[: 2 if self.is_careful else self.random.choice([1, 2])])

    def finish_rollout(self):
        self.install(self.current, self.workers)

    def roll_back(self):
        if not self.is_careful:
            self.install(self.random.choice(self.releases), self.workers)

    def resume(self):
        if frozen := self.list_orders("paused"):
            for order in frozen:
                self.ledger.tell(order.id, "is RESUMED")
            call_command("belay_jobs", "unfreeze", "--auto-frozen", "--confirm", stdout=StringIO())

    def cancel_order(self, order, *, tree=False):
        for one in self.list_orders():
            if one.id == order.id or (tree and one.job.parent_id == order.id):
                self.ledger.note_cancellation(one.id)
        super().cancel_order(order, tree=tree)

    def finish(self):
        """Stop injecting faults. While jobs are frozen, restore each release in turn and resume them."""
        for worker in self.workers:
            worker.is_calm = True
        self.finish_rollout()
        self.settle()
        for release in reversed(self.releases):
            if self.list_orders("paused") and not self.ledger.faults:
                self.check_visible()
                self.install(release, self.workers)
                self.resume()
                self.settle()
        self.cancel_displaced()
        for one in reversed(list_jobs(states=INCOMPLETE)):  # A frozen child comes before its parent.
            self.ledger.require(False, one.id, f"remained {one.state} under every release")

    def cancel_displaced(self):
        for one in filter(self.is_displaced, self.list_orders("paused")):
            self.cancel_order(one)
            self.settle()

    def is_displaced(self, order):
        """Return whether, after an unguarded change, another step has finished in the place of an unanswered call.

        No earlier release resumes such a job. The manual asks for code that is written for it, so the team gives up.
        """
        names = [step.name for step in storage_for_client().storage.get_steps(order.id)]
        finished = {CALL.sub("", name) for name in names if not name.startswith("$")}
        unanswered = {
            call for entry in order.job.errors for call in UNREACHED.findall(str(entry.get("difference")))
        }
        return any(CALL.sub("", call) in finished for call in unanswered - set(names))

    def check_visible(self):
        keys = [problem.key for problem in find_problems()]
        for one in self.list_orders("paused"):
            is_visible = any(key.startswith(f"mismatch:{one.job.kind}:") for key in keys)
            self.ledger.require(is_visible, one.id, "is frozen without a problem")

    def settle(self):
        idle = 0
        while idle < 2 and not self.ledger.faults:
            length = len(self.ledger.events)
            self.wait()
            self.signal()
            self.work()
            self.ledger.require(length < MAX_EVENTS, self.ledger.events[-1][0], "never finishes")
            idle = idle + 1 if len(self.ledger.events) == length else 0

    def audit(self):
        for one in self.list_orders():
            self.ledger.audit(one, set(self.list_own_purchases(one.job)))

    def list_own_purchases(self, job):
        return self.list_purchases("job" if job.parent_id is None else "child", job.input["order"])

    def list_purchases(self, scope, order):
        """Yield the purchases of a job. No release adds or removes one."""
        for line in self.releases[0].scopes[scope]:
            if line.part in PAYMENTS:
                yield from shop.list_purchases(order, line.part)
            elif line.part in ("step", "gather", "block"):
                yield from self.list_purchases(line.part, f"{order}.{line.part}")
