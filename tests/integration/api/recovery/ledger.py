"""The outside world: what the jobs did and undid, and the rules that this must satisfy."""

from collections import defaultdict
from typing import NamedTuple

from django.contrib.auth.models import Group

from django_belay import client
from django_belay.records.cleanup import Cancellation


class Origin(NamedTuple):
    """The job that did a piece of work, and the position in its plan."""

    job_id: int
    part: int


class Story:
    """The events and faults of a simulation. Jobs are numbered from 1, whatever their IDs."""

    def __init__(self):
        self.events, self.faults = [], []
        self._rows, self._names = {}, {}

    def get_row(self, job_id):
        if job_id not in self._rows:
            self._rows[job_id] = client.get_row(job_id)
        return self._rows[job_id]

    def get_aborted(self, job_id):
        """Return the job that a cleanup job compensates, or ``None`` for another job."""
        row = self.get_row(job_id)
        abort = Cancellation.handled_by(row.kind, row.unique_key)
        return abort and abort.job_id

    def get_order(self, job_id):
        return job_id and self.get_row(job_id).input["order"].partition(".")[0]

    def name(self, job_id):
        if job_id is None:
            return "a worker"
        if aborted := self.get_aborted(job_id):
            return f"the cleanup of {self.name(aborted)}"
        return self._names.setdefault(job_id, f"job {len(self._names) + 1}")

    def tell(self, job_id, text):
        self.events.append((job_id, f"{self.name(job_id)} {text}"))

    def require(self, condition, job_id, fault):
        if not condition:
            self.tell(job_id, f"{fault}  <-- FAULT")
            self.faults.append((job_id, f"{self.name(job_id)} {fault}"))

    def summarize(self, job_id):
        """Return the events of a job's order, which includes its forks, children and cleanup jobs."""
        orders = (None, self.get_order(job_id))
        return [text for subject, text in self.events if self.get_order(subject) in orders]


class Ledger(Story):
    """Charges are kept in memory, where no rollback reaches them. Seats and confirmations are database rows."""

    def __init__(self):
        super().__init__()
        self._retried = set()
        self._references, self._charges = {}, {}
        self._undone, self._withdrawn = defaultdict(set), set()
        self._turns = defaultdict(list)

    def note_fork(self, original, fork_id, *, replace):
        """The rules of ``ctx.on_abort()`` are the same for every fork."""

    def note_retry(self, job_id):
        self._retried.add(self.get_aborted(job_id) or job_id)

    def name_charge(self, idempotency_key):
        return self._references.setdefault(idempotency_key, f"charge {len(self._references) + 1}")

    def charge(self, origin, charge):
        self.tell(origin.job_id, f"makes {charge}")
        self._build_on(origin.job_id, [charge])
        self._charges.setdefault(charge, origin)

    def reserve(self, origin, order):
        pk = Group.objects.create(name=f"seat/{order}/{origin.job_id}/{origin.part}/{len(self.events)}").pk
        self.tell(origin.job_id, f"inserts seat {pk}")
        return f"seat {pk}"

    def confirm(self, job_id, work):
        Group.objects.create(name=f"final/{work}/{len(self.events)}")
        self.tell(job_id, f"confirms {work}")

    def withdraw(self, job_id, work):
        if (job_id, work) not in self._withdrawn:
            self.tell(job_id, f"has withdrawn the compensation of {work}")
            self._withdrawn.add((job_id, work))

    def ship(self, job_id, works):
        self.tell(job_id, f"ships on {' and '.join(works)}")
        self._build_on(job_id, works)

    def _build_on(self, job_id, works):
        for work in works:
            self.require(work not in self._undone, job_id, f"built on {work}, which was undone")

    def undo(self, job_id, order, work, idempotency_key):
        """Undo work in a cleanup job. A repeated request with the same key has no further effect."""
        self.tell(job_id, f"UNDOES {work}")
        if work.startswith("seat"):
            seat = Group.objects.filter(pk=work.removeprefix("seat "), name__startswith=f"seat/{order}/")
            self.require(seat.exists(), job_id, f"undid {work}, which never committed")
        self._undone[work].add(idempotency_key)
        self.require(len(self._undone[work]) == 1, job_id, f"undid {work} a second time")
        is_withdrawn = (self.get_aborted(job_id), work) in self._withdrawn
        self.require(not is_withdrawn, job_id, f"undid {work} after the withdrawal")

    def take_turn(self, job_id):
        """Check that a job or a cleanup job may run now, given the others with its serial key."""
        key = self.get_row(job_id).input["key"]
        turns = self._turns[key]
        if key is None or turns[-1:] == [job_id]:
            return
        if turns:
            state = client.get_row(turns[-1]).state
            has_left = state in ("succeeded", "failed", "cancelled", "held")
            self.require(has_left, job_id, f"overlapped {self.name(turns[-1])}, which was {state}")
        if (aborted := self.get_aborted(job_id)) in turns and aborted not in self._retried:
            latest = next(other for other in reversed(turns) if not self.get_aborted(other))
            self.require(latest == aborted, job_id, f"was overtaken by {self.name(latest)}")
        turns.append(job_id)

    def audit(self, results):
        """Check the final state, given the work that each succeeded job has shipped on."""
        origins = dict(self._charges)
        for seat in Group.objects.filter(name__startswith="seat/").order_by("pk"):
            origins[f"seat {seat.pk}"] = Origin(*map(int, seat.name.split("/")[2:4]))
        for job_id, works in results.items():
            for work in works:
                self.require(work in origins, job_id, f"succeeded on {work}, which never committed")
                self.require(work not in self._undone, job_id, f"succeeded on {work}, which was undone")
        # A step runs at least once, so a success also accounts for the other attempts of the calls that it used.
        used = {origins.get(work) for works in results.values() for work in works}
        for work, origin in origins.items():
            is_final = Group.objects.filter(name__startswith=f"final/{work}/").exists()
            is_settled = work in self._undone or origin in used or origin.job_id in results or is_final
            self.require(is_settled, origin.job_id, f"was aborted and left {work} behind")
