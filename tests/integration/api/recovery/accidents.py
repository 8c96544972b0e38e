"""The shop's deployments, with bugs, outages and crashes that last until the team fixes them."""

import re
from io import StringIO

from django.core.management import call_command

from django_belay.contract.state import INCOMPLETE
from django_belay.exceptions import ConfigurationError, JobError, LeaseLost, Shutdown
from tests.integration.api.recovery import shop
from tests.integration.api.recovery.deployments import DeploymentSimulation, ShopWorker
from tests.integration.api.recovery.releases import PAYMENTS, Line, Release
from tests.integration.api.recovery.simulations import list_jobs
from tests.integration.api.recovery.stripe_ledger import ServerError, StripeLedger
from tests.integration.api.recovery.workers import Declined

#: A bug, an outage, an error that is never retried, and a crash.
DEFECTS = (TypeError, ConnectionError, ConfigurationError, LeaseLost)
ACCIDENTS = (*DEFECTS, ServerError, JobError)
ORDER = re.compile(r"order \d+")
MAX_DEFECTS, DAY_S = 2, 25 * 3600


class AccidentWorker(ShopWorker):
    """A worker that can also find a *defect*, which then stops every job at that place.

    Attributes:
        defects: The error at each place. All workers share them.
    """

    accidents = ACCIDENTS
    #: How the places begin at which a defect is likely, as it is anywhere in a child job.
    weak_places = ("after it charged",)
    rates = {
        "pause": (0.03, 0.1),
        "crash": (0.005, 0.02),
        Shutdown: (0.02, 0.1),
        ConnectionError: (0.02, 0.06),
        Declined: (0, 0.01),
        "defect": (0.02, 0.08),
        "likely defect": (0.08, 0.25),
        "fail": (0, 0.08),
        "answer": (0, 0.15),
    }

    def hazard(self, where):
        is_child = self.ledger.get_row(self.job_id).parent_id is not None
        place = ORDER.sub("", where), is_child
        event = "likely defect" if is_child or where.startswith(self.weak_places) else "defect"
        if len(self.defects) < MAX_DEFECTS and self._happens(event):
            self.defects[place] = self._random.choice(DEFECTS)
        if not self.is_dead and (defect := self.defects.get(place)):
            self.is_dead = defect is LeaseLost
            self.ledger.tell(self.job_id, f"{'DIES' if self.is_dead else f'gets {defect.__name__}'} {where}")
            raise LeaseLost if self.is_dead else defect(where)
        super().hazard(where)

    def decides_to_fail(self):
        if decides := self._happens("fail"):
            self.ledger.note_decision(self.job_id, "calls fail()")
        return decides

    def choose_answer(self):
        """Return the error with which the payment service answers a new key, if any."""
        return self._random.choice([Declined, ServerError]) if self._happens("answer") else None


class AccidentSimulation(DeploymentSimulation):
    """Releases also rename payments, and move them into child jobs.

    A team that isn't careful may be *forgetful*: it forgets one guard, and ends with one release that repairs it.
    """

    ledger_class, worker_class = StripeLedger, AccidentWorker
    moves = 50

    def __init__(self, seed, clock):
        super().__init__(seed, clock)
        self.is_forgetful = not self.is_careful and self.random.random() < 0.4
        self.defects, self.repair, self.last_stop = {}, None, None
        for worker in self.workers:
            worker.defects = self.defects
        if not self.is_forgetful and self.random.random() < 0.4:
            self.roll_out(self.current.replace_payment(2, self.random, is_guarded=True) or self.current)

    def create_release(self):
        """Add code between the calls, and give some waits a deadline."""
        scopes, random = super().create_release().scopes, self.random
        for scope, lines in scopes.items():
            if scope != "gather":
                lines.insert(random.randint(1, len(lines)), Line("compute"))
            if Line("signal") in lines and random.random() < 0.5:
                lines[lines.index(Line("signal"))] = Line("deadline")
        return Release(1, scopes)

    def weigh_moves(self):
        return super().weigh_moves() | {
            self.fix: 1.5,
            self.neglect: 1.5,
            self.cancel: 0.5,
            self.enqueue_next: 5,
        }

    def work(self):
        """Often roll back while a job waits for a child job that a new release has started."""
        super().work()
        stops = [worker.stopped_in for worker in self.workers if worker.stopped_in]
        self.last_stop = stops[0] if stops else self.last_stop
        has_delegated = any(one.job.kind == shop.delegate.kind for one in list_jobs(states=INCOMPLETE))
        if has_delegated and not (self.is_careful or self.workers[0].is_calm) and self.random.random() < 0.3:
            self.install(self.releases[0], self.workers)

    def change(self, number, is_guarded, near):
        is_unanswered = near is not None and near[1] in PAYMENTS
        if self.random.random() < (0.8 if is_unanswered else 0.5):
            is_guarded = is_guarded or not (self.is_forgetful or is_unanswered or self.random.random() < 0.3)
            if release := self.current.replace_payment(number, self.random, is_guarded, near):
                return release
        return super().change(number, is_guarded, near)

    def deploy(self, near=None):
        if not self.is_forgetful:
            super().deploy(near)
        elif not self.workers[0].is_calm:
            while self.repair is None and self.random.random() < (
                0.9 if near and near[1] in PAYMENTS else 0.2
            ):
                mistake = self.change(2, False, near)
                if repair := self.current.repair(3, mistake):
                    self.repair = repair
                    self.roll_out(mistake)
            if len(self.releases) == 2 and self.random.random() < 0.1:
                self.roll_out(self.repair)

    def fix(self):
        if self.defects:
            self.ledger.tell(None, "is FIXED")
            self.defects.clear()

    def neglect(self):
        """Let the jobs use up their attempts. Nobody may look at them for a day, or a release may follow."""
        for worker in self.workers:
            worker.is_calm = True
        self.settle()
        if self.random.random() < 0.4:
            self.pass_day()
        for worker in self.workers:
            worker.is_calm = False
        if self.defects and self.random.random() < 0.5:
            self.deploy(self.last_stop)
            self.fix()
            self.resume()

    def pass_day(self):
        self.clock.advance(DAY_S)
        self.ledger.pass_day()

    def resume(self):
        """First check with the service, but only where a job's description says so."""
        for order in self.list_orders("paused") if self.ledger.day else ():
            call_command("belay_jobs", "show", str(order.id), stdout=(output := StringIO()))
            if "Check with the service first" in " ".join(output.getvalue().split()):
                self.ledger.look_up(order.id)
        super().resume()

    def finish(self):
        """Fix everything. One action must then finish each order, unless it has also met code that doesn't match."""
        for worker in self.workers:
            worker.is_calm = True
        self.finish_rollout()
        self.settle()
        self.check_visible()
        self.fix()
        if ServerError in self.ledger.errors.values():  # Until then, the service repeats that answer.
            self.pass_day()
        if self.repair and self.repair not in self.releases:
            self.roll_out(self.repair)
        releases = [self.repair] if self.repair else [self.current, *reversed(self.releases)]
        for release in releases:
            self.install(release, self.workers)
            self.resume_all()
            mismatched = set(map(self.ledger.get_order, self.ledger.mismatched))
            for one in self.list_orders("paused"):
                self.ledger.require(self.ledger.get_order(one.id) in mismatched, one.id, "is still frozen")
            if any(one.job.parent_id for one in self.list_orders("failed")):
                self.resume_all()  # A job that a mismatch froze has only now seen the failure of its child.
        if not self.repair:
            self.cancel_displaced()
        for one in reversed(list_jobs(states=INCOMPLETE)):
            self.ledger.require(False, one.id, f"remained {one.state} under {', '.join(map(str, releases))}")

    def resume_all(self):
        if self.list_orders("paused") and not self.ledger.faults:
            self.resume()
            self.settle()

    def list_own_purchases(self, job):
        if job.kind == shop.delegate.kind:
            order, part = job.input["order"], job.input["part"]
            return shop.list_purchases(order, part) if part in PAYMENTS else []
        return super().list_own_purchases(job)
