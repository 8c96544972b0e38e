"""A payment service that deduplicates requests by their idempotency keys, and the rules that its log must satisfy.

Each purchase is charged once, and is refunded once only after a *decision*. That is an event of the simulation: a
cancellation, ``ctx.fail()``, a decline, which is in every job's ``give_up_on``, or a missed deadline. A job also shares the
decision that has ended its child. The ledger never reads how the package has classified an error.
"""

from collections import defaultdict
from itertools import pairwise
from threading import current_thread as worker
from typing import NamedTuple

from django_belay.contract.names import job_scope
from django_belay.db import storage_for_client
from django_belay.records.reserved import DIVERGED
from tests.integration.api.recovery.ledger import Story


class Charge(NamedTuple):
    job_id: int
    purchase: str


class PaymentLedger(Story):
    """The payment service's log.

    Attributes:
        releases: The releases that have run each job, in order.
    """

    def __init__(self):
        super().__init__()
        self.releases = defaultdict(list)
        self._charges, self._calls, self._refunds = {}, defaultdict(set), defaultdict(set)
        self._cancelled, self._decided = set(), set()
        self._final, self._maybe_final = set(), set()

    def begin(self, job_id, release):
        """A job that runs again has lost its decision, as in a crash. A cancellation lasts."""
        self.tell(job_id, f"runs {release}")
        self.releases[job_id].append(release)
        if worker().job_id == job_id:
            self._decided.discard(job_id)

    def note_work(self, job_id, purchase):
        """No rule concerns a step that moves no money."""

    def note_cancellation(self, job_id):
        self._cancelled.add(job_id)

    def note_decision(self, job_id, event):
        self.tell(job_id, f"DECIDES: it {event}")
        self._decided.add(job_id)

    def note_mismatch(self, job_id):
        is_guarded = all(later.can_resume(earlier) for earlier, later in pairwise(self.releases[job_id]))
        self.require(not is_guarded, job_id, "did not match its history, although every change had a guard")

    def has_decided(self, job_id):
        if job_id in self._decided | self._cancelled:
            return True
        children = storage_for_client().storage.children(job_id)
        return any(self.has_decided(one.id) for one in children if one.state in ("failed", "cancelled"))

    def require_decision(self, job_id, event):
        has_decided = self.has_decided(self.get_aborted(job_id) or job_id)
        self.require(has_decided, job_id, f"{event} without a decision")

    def require_decision_or_no_work(self, job_id, event):
        """A job with nothing to undo may fail by accident."""
        if self._list_charged(job_id) - self._maybe_final:
            self.require_decision(job_id, event)

    def _list_charged(self, job_id):
        return {charge.purchase for charge in self._charges.values() if charge.job_id == job_id}

    def charge(self, job_id, purchase, step):
        charge, is_repeated = Charge(job_id, purchase), step.idempotency_key in self._charges
        self.tell(
            job_id, f"{'repeats the charge of' if is_repeated else 'CHARGES'} {purchase} in {step.name}"
        )
        is_first = charge not in self._charges.values()
        self.require(is_repeated or is_first, job_id, f"charged {purchase} a second time")
        known = self._charges.setdefault(step.idempotency_key, charge)
        self.require(known == charge, job_id, f"used the key of {known.purchase} for {purchase}")
        self.require(purchase not in self._refunds, job_id, f"built on {purchase}, which was refunded")
        self._calls[purchase].add(step.name)
        return purchase

    def refund(self, job_id, purchase, result, idempotency_key):
        self.tell(job_id, f"REFUNDS {purchase}")
        self.require_decision(job_id, f"refunded {purchase}")
        self.require(result in (None, purchase), job_id, f"got the result {result} for {purchase}")
        self.require(purchase not in self._final, job_id, f"refunded {purchase} after the withdrawal")
        self._refunds[purchase].add(idempotency_key)
        self.require(len(self._refunds[purchase]) == 1, job_id, f"refunded {purchase} a second time")

    def withdraw(self, job_id, purchase):
        """Note the start of a withdrawal. If the run stops before ``note_withdrawn()``, it may count or not."""
        self.tell(job_id, f"withdraws the refund of {purchase}")
        self._maybe_final.add(purchase)

    def note_withdrawn(self, purchase):
        self._final.add(purchase)

    def audit(self, job, purchases):
        """Check a finished job, given the purchases that it makes if it succeeds."""
        charged = self._list_charged(job.id)
        if job.state == "succeeded":
            self.require(charged == purchases, job.id, f"succeeded without {sorted(purchases - charged)}")
            self.require(charged.isdisjoint(self._refunds), job.id, "succeeded, but was refunded")
            return
        if job.state != "cancelled" and not self.has_decided(job.id):
            self.require_decision_or_no_work(job.id, f"is {job.state}")
            return
        self.require_decision(job.id, f"is {job.state}")
        signal = storage_for_client().storage.find_signal([job_scope(job.id)], DIVERGED)
        warnings = " ".join(signal.payload) if signal else ""
        for purchase in sorted(charged - self._maybe_final):
            is_reported = any(repr(call) in warnings for call in self._calls[purchase])
            self.require(
                is_reported or purchase in self._refunds, job.id, f"neither refunded nor reported {purchase}"
            )
