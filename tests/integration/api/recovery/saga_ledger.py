"""The promises of ``@step(undo=...)`` and ``fork(replace=True)``.

The rules read which steps have results, but never the records of undos or replacements.
"""

from contextlib import contextmanager
from typing import NamedTuple

from django.contrib.auth.models import Group

from django_belay import client
from django_belay.contract.names import job_scope
from django_belay.contract.state import is_terminal
from django_belay.db import storage_for_client
from django_belay.records.cleanup import STARTED
from django_belay.records.reserved import DIVERGED, FAILED
from tests.integration.api.recovery.ledger import Ledger


class Work(NamedTuple):
    """The effect of one call of a step, however many attempts it took."""

    job_id: int
    call: str
    kind: str
    reference: str


def list_recorded(job_id):
    return {step.name for step in storage_for_client().storage.get_steps(job_id)}


def is_reported(work):
    signal = storage_for_client().storage.find_signal([job_scope(work.job_id)], DIVERGED)
    return signal is not None and any(repr(work.call) in text for text in signal.payload)


class SagaLedger(Ledger):
    """An order is *branched* once the operator has let two of its jobs go on, which can then release each other's holds."""

    def __init__(self):
        super().__init__()
        self._replaced, self._replacements = set(), set()
        self._branched, self._unwinding = set(), set()
        self._works, self._originals, self._kept = {}, {}, {}
        self._held, self._final, self._maybe_final = set(), set(), set()

    def note_fork(self, original, fork_id, *, replace):
        is_over = original.state in ("failed", "cancelled") and "child" not in original.job.input["plan"]
        if original.id in self._originals.values() or not (replace or is_over):
            self._branched.add(self.get_order(original.id))
        self._originals[fork_id] = original.id
        self._kept[fork_id] = {name.removeprefix(FAILED) for name in list_recorded(fork_id)}
        if replace:
            self._replaced.add(original.id)
            self._replacements.add(fork_id)
            if STARTED in list_recorded(original.id):  # An earlier cancellation has begun its finally blocks.
                self._unwinding.add(original.id)

    def note_retry(self, job_id):
        super().note_retry(job_id)
        self.require(job_id not in self._replaced, job_id, "was retried after it had been replaced")
        if job_id in self._originals.values():
            self._branched.add(self.get_order(job_id))

    def _has(self, job_id, work):
        """Return whether a job has done a piece of work, or has kept the outcome of its step."""
        while work.call in self._kept.get(job_id, ()):
            job_id = self._originals[job_id]
        return job_id == work.job_id

    def begin(self, job_id):
        """Check that a job's code may run, given the jobs that it replaces."""
        self.take_turn(job_id)
        original = job_id
        while original in self._replacements:
            original = self._originals[original]
            state = client.get_row(original).state
            self.require(
                state in ("failed", "cancelled"), job_id, f"ran while {self.name(original)} was {state}"
            )
            if self.get_order(job_id) not in self._branched:
                self._check_rest_is_undone(original, job_id)

    def _check_rest_is_undone(self, original, fork_id):
        children = storage_for_client().storage.children(original)
        for child in children:
            self.require(
                is_terminal(child.state), fork_id, f"ran while {self.name(child.id)} was {child.state}"
            )
        for name, work in self._works.items():
            is_dropped = self._has(original, work) and not self._has(fork_id, work)
            if is_dropped and name not in self._undone and self._needs_undo(name):
                self.require(False, fork_id, f"ran before {name} was undone")

    def _needs_undo(self, name):
        work = self._works[name]
        return name not in self._maybe_final and (
            work.kind == "hold" or work.call in list_recorded(work.job_id)
        )

    def perform(self, job_id, call, kind, reference):
        name = f"the {kind} {call} of {self.name(job_id)}"
        self._works[name] = Work(job_id, call, kind, reference)
        self.tell(job_id, f"makes {name}")
        self._build_on(job_id, [name])
        if kind.endswith("seat"):
            Group.objects.create(name=f"{name}/{len(self.events)}")
        self._held.add(reference)
        return name

    def reverse(self, job_id, reference, result, idempotency_key):
        self.tell(job_id, f"UNDOES {result[0] if result else reference}")
        self._held.discard(reference)
        aborted = self.get_aborted(job_id)
        names = [
            name
            for name, work in self._works.items()
            if work.reference == reference and self._has(aborted, work)
        ]
        self.require(not result or names == result[:1], job_id, f"got the result {result} for {reference}")
        for name in names:
            self._undone[name].add(idempotency_key)
            self.require(len(self._undone[name]) == 1, job_id, f"undid {name} a second time")
            self.require(name not in self._final, job_id, f"undid {name} after the withdrawal")
            self.require(self._exists(name), job_id, f"undid {name}, which never committed")
            self.require(result or self._works[name].kind == "hold", job_id, f"undid {name} without a result")

    def _exists(self, name):
        return (
            not self._works[name].kind.endswith("seat")
            or Group.objects.filter(name__startswith=f"{name}/").exists()
        )

    @contextmanager
    def withdrawing(self, job_id, name):
        """Enclose a withdrawal. If the run stops inside, the work may be final or not."""
        self._maybe_final.add(name)
        yield
        self._final.add(name)
        self.withdraw(job_id, name)

    def unlock(self, job_id):
        self.tell(job_id, "runs its finally block")
        self.require(
            job_id not in self._replaced - self._unwinding, job_id, "unlocked after it had been replaced"
        )

    def ship(self, job_id, works):
        super().ship(job_id, works)
        for name in works:
            work = self._works[name]
            if work.kind == "hold" and self.get_order(job_id) not in self._branched:
                self.require(work.reference in self._held, job_id, f"lost {name} to another job's undo")

    def audit(self, results):
        for job_id, names in results.items():
            self._build_on(job_id, names)
            self.require(all(map(self._exists, names)), job_id, "succeeded on a seat that never committed")
        roots = [job_id for job_id in results if self.get_row(job_id).parent_id is None]
        orders = [self.get_order(job_id) for job_id in roots]
        for job_id, order in zip(roots, orders, strict=True):
            self.require(
                order in self._branched or orders.count(order) == 1, job_id, "was not the only success"
            )
        for name, work in self._works.items():
            if (
                name in self._undone
                or name in self._maybe_final
                or any(self._has(one, work) for one in results)
            ):
                continue
            self.require(not self._needs_undo(name), work.job_id, f"left {name} behind")
            if work.kind == "atomic seat":
                self.require(not self._exists(name), work.job_id, f"committed {name} without a record")
                self.require(not is_reported(work), work.job_id, f"reported {name}, which was rolled back")
            else:
                self.require(is_reported(work), work.job_id, f"neither undid nor reported {name}")
