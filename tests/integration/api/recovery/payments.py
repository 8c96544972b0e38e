"""A payment service that deduplicates requests by their idempotency keys, and the rules that its log must satisfy.

Each purchase is charged once, and is refunded once only if its job has *really failed*: it was declined or cancelled, or
crashes and timeouts alone have used up its attempts.
"""

from collections import Counter, defaultdict
from itertools import pairwise
from typing import NamedTuple

from django_belay.contract.names import job_scope
from django_belay.db import storage_for_client
from django_belay.records.reserved import DIVERGED
from tests.integration.api.recovery.ledger import Story
from tests.integration.api.recovery.shop import MAX_ATTEMPTS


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
        self._failed, self._setbacks = set(), Counter()
        self._final, self._maybe_final = set(), set()

    def begin(self, job_id, release):
        self.tell(job_id, f"runs {release}")
        self.releases[job_id].append(release)

    def note_work(self, job_id, purchase):
        """No rule concerns a step that moves no money."""

    def note_failure(self, job_id):
        self._failed.add(job_id)

    def note_setback(self, job_id):
        self._setbacks[job_id] += 1
        if self._setbacks[job_id] >= MAX_ATTEMPTS:
            self.note_failure(job_id)

    def note_mismatch(self, job_id):
        is_guarded = all(later.can_resume(earlier) for earlier, later in pairwise(self.releases[job_id]))
        self.require(not is_guarded, job_id, "did not match its history, although every change had a guard")

    def require_real_failure(self, job_id, event):
        has_failed = (self.get_aborted(job_id) or job_id) in self._failed
        self.require(has_failed, job_id, f"{event}, although the order had not really failed")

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
        self.require_real_failure(job_id, f"refunded {purchase}")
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
        charged = {charge.purchase for charge in self._charges.values() if charge.job_id == job.id}
        if job.state == "succeeded":
            self.require(charged == purchases, job.id, f"succeeded without {sorted(purchases - charged)}")
            self.require(charged.isdisjoint(self._refunds), job.id, "succeeded, but was refunded")
            return
        self.require_real_failure(job.id, f"is {job.state}")
        signal = storage_for_client().storage.find_signal([job_scope(job.id)], DIVERGED)
        warnings = " ".join(signal.payload) if signal else ""
        for purchase in sorted(charged - self._maybe_final):
            is_reported = any(repr(call) in warnings for call in self._calls[purchase])
            self.require(
                is_reported or purchase in self._refunds, job.id, f"neither refunded nor reported {purchase}"
            )
