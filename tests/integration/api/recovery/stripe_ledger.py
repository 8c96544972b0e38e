"""A payment service with the rules of Stripe's v1 API, whose answers can be errors and whose keys expire."""

from threading import current_thread as worker
from typing import NamedTuple

from tests.integration.api.recovery.payments import PaymentLedger
from tests.integration.api.recovery.releases import HARMLESS, get_original
from tests.integration.api.recovery.workers import Declined


class ServerError(Exception):
    """The service's answer when it has failed to process a request."""


class Request(NamedTuple):
    name: str
    idempotency_key: tuple[str, int]


class StripeLedger(PaymentLedger):
    """The service replays a key's first answer, even an error, and forgets the key after a day.

    Attributes:
        errors: The error with which the service has answered each key that it remembers.
        mismatched: The jobs that have not matched their history.
    """

    def __init__(self):
        super().__init__()
        self.errors, self.mismatched, self._doers = {}, set(), {}
        # The day on which the service first saw each key, and the jobs whose old keys a person has looked up.
        self.day, self._first_seen, self._checked = 0, {}, set()

    def note_work(self, job_id, purchase):
        """A step without a key runs at least once, but a job never repeats the work of its child."""
        if not purchase.endswith(HARMLESS):  # Its charge has a key.
            return
        earlier = self._doers.get(purchase)
        is_repeated = earlier and self.get_row(earlier).parent_id == job_id
        self.require(not is_repeated, job_id, f"repeated {purchase}, which its child had done")
        self._doers[purchase] = job_id

    def note_mismatch(self, job_id):
        super().note_mismatch(job_id)
        self.mismatched.add(job_id)

    def pass_day(self):
        self.tell(None, "waits for MORE THAN A DAY")
        self.day += 1
        self.errors.clear()
        self._checked.clear()

    def look_up(self, job_id):
        """Let a person make sure that the service won't repeat a job's charges."""
        self.tell(job_id, "is CHECKED with the service")
        self._checked.add(job_id)

    def charge(self, job_id, purchase, step):
        key = step.idempotency_key
        if job_id not in self._checked or key not in self._first_seen:
            self._first_seen[key] = self.day
        request = Request(step.name, (key, self._first_seen[key]))
        if request.idempotency_key not in self._charges:
            if error := self.errors.get(key) or worker().choose_answer():
                self.errors[key] = error
                self.tell(job_id, f"gets the answer {error.__name__} for {purchase} in {step.name}")
                if error is Declined:
                    self.note_decision(job_id, "is declined")
                raise error(purchase)
            payers = {charge.job_id for charge in self._charges.values() if charge.purchase == purchase}
            self.require(payers <= {job_id}, job_id, f"charged {purchase}, which another job had charged")
        return super().charge(job_id, purchase, request)

    def refund(self, job_id, purchase, result, idempotency_key):
        """Leave out the undo of an unfinished call if another form of its payment has run without a guard.

        That call may have stopped before it asked for its key. It then gets its own ``undo_unfinished``, which must be
        harmless if the call had no effect.
        """
        aborted, part = self.get_aborted(job_id), purchase.rpartition(".")[2]
        lines = [
            line for release in self.releases[aborted] for one in release.scopes.values() for line in one
        ]
        forms = {line.part for line in lines if not line.guards}
        if result is None and len({form for form in forms if get_original(form.split()[0]) == part}) > 1:
            self.tell(job_id, f"REFUNDS {purchase}, if it is still charged")
            self.require_decision(job_id, f"refunded {purchase}")
            self._maybe_final.add(purchase)
        else:
            super().refund(job_id, purchase, result, idempotency_key)

    def audit(self, job, purchases):
        if job.state == "succeeded":
            charged = {charge.purchase for charge in self._charges.values()}
            delegated = purchases & charged - self._list_charged(job.id)
            self.require(delegated.isdisjoint(self._refunds), job.id, "succeeded, but its child was refunded")
            super().audit(job, purchases - delegated)
        else:
            super().audit(job, purchases)
