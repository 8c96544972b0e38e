"""Give each ``@step`` call an idempotency key that it keeps until it finishes. See ``records.call_keys``.

A call gets the first of these:

1. The key of an unfinished call with the same step, arguments and occurrence, wherever that call was.
2. The key of its position, unless another call has taken that along. Its arguments may differ from run to run.
3. A key that no call has had.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from itertools import chain, count

from django_belay.contract.job import Job
from django_belay.engine.durable.calls.sequences import CallSequence
from django_belay.engine.durable.history.fingerprints import fingerprint
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.telemetry import Hooks, call_hook
from django_belay.records.call_keys import CLAIM_KEY, KeyClaim, read_claim
from django_belay.records.compensations import find_undone_step
from django_belay.records.reserved import CALL_KEY, FAILED
from django_belay.records.step_history import Header, read_header

#: Whether each step, by its module and names, has asked for its key on an event loop in this process. Such a step's
#: claim is stored before its function runs. So is that of an async step, until it has returned without asking.
asks_on_loop: dict[tuple[str, ...], bool] = {}


def format_key(job: Job, slot: str) -> str:
    # The insertion time distinguishes databases that share an account with a service.
    return f"belay-{job.id}-{fingerprint([int(job.inserted_at.timestamp()), job.kind, slot])}"


class Keys:
    """The claims of one run. Only ``store()`` blocks."""

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        self._lock = threading.Lock()
        # The latest claim of each call and on each slot, including those that are not stored yet.
        self._by_call: dict[str, KeyClaim] = {}
        self._by_slot: dict[str, KeyClaim] = {}
        # By scope and digest, the claims whose slots went to a call with other arguments.
        self._displaced: dict[tuple[str, str], KeyClaim] = {}
        history, records = steps.history, {}
        for step in list(history.steps.values()):
            claim, undone = read_claim(step), find_undone_step(step.name)
            if claim is None and undone and undone not in self._by_call:  # An earlier release declared it.
                claim = KeyClaim(undone, undone)
            if claim:
                self._hold(claim)
                records[claim] = step
        self._stored_by_call, self._stored_by_slot = dict(self._by_call), dict(self._by_slot)
        unfinished = [claim for claim in self._by_slot.values() if not self._has_finished(claim)]
        self._unfinished = {(claim.scope, claim.digest): claim for claim in unfinished}
        self._unreached = {claim.call: records[claim] for claim in unfinished}

    def _has_finished(self, claim: KeyClaim) -> bool:
        history, call = self._steps.history, claim.call
        has_outcome = call in history.steps or FAILED + call in history.steps or call in history.bypassed
        return has_outcome and self._by_call[call] == claim

    @property
    def has_unfinished(self) -> bool:
        """Whether an earlier run has left a call that ``note_call()`` may recognize."""
        return bool(self._unfinished or self._unreached)

    def note_call(self, call: str, outer: CallSequence, digest: str) -> None:
        """Give a call that the run has just made the slot of the same call in an earlier run."""
        with self._lock:
            self._unreached.pop(call, None)
            for sequence in outer.chain():
                claim = self._unfinished.get((sequence.path, digest))
                if claim and (sequence is outer or self._has_left(claim, sequence)):
                    del self._unfinished[claim.scope, digest]
                    self._unreached.pop(claim.call, None)
                    if self._by_slot[claim.slot] == claim:
                        self._hold(KeyClaim(call, claim.slot, outer.path, digest))
                    return

    def _has_left(self, claim: KeyClaim, sequence: CallSequence) -> bool:
        """Return whether another step has a call's position, as when the call has moved into that step."""
        return claim.call in self._unreached and int(claim.call.rpartition("#")[2]) <= sequence.steps

    def has_unreached(self, parent: str | None) -> bool:
        """Return whether an earlier run began a call, of the job or of one step, that this run has not reached."""
        records = (one for one in list(self._unreached.values()) if one.name not in self._steps.history.used)
        return any(parent is None or parent in (read_header(one) or Header()).parents for one in records)

    def claim(self, call: str, scope: str, digest: str) -> KeyClaim:
        """Choose the slot of a call that is running."""
        with self._lock:
            earlier = self._by_call.get(call)
            if earlier and self._by_slot[earlier.slot].call == call:
                slot = earlier.slot
            else:
                slots = chain([call], (f"{call}~{number}" for number in count(2)))
                slot = next(slot for slot in slots if slot not in self._by_slot)
            claim = KeyClaim(call, slot, scope, digest)
            self._hold(claim)
            return claim

    def _hold(self, claim: KeyClaim) -> None:
        former = self._by_slot.get(claim.slot)
        if former and former.digest != claim.digest:
            self._displaced[former.scope, former.digest] = former
        self._by_call[claim.call] = self._by_slot[claim.slot] = claim

    def warn_if_lost(self, claim: KeyClaim) -> None:
        """Report a call that has moved, if the call that took its position has already used its key."""
        former = self._displaced.get((claim.scope, claim.digest), claim)
        if former.slot != claim.slot and former.call != claim.call:
            self._steps.divergences.warn(
                f"Step {claim.call!r} has the arguments that {former.call!r} had in an earlier run, but a new "
                f"idempotency key, because {former.call!r} has since run with other arguments.",
                "Check whether each had its effect once. Guard a new call of the same step with patched().",
            )

    def is_stored(self, claim: KeyClaim) -> bool:
        return self._stored_by_call.get(claim.call) == self._stored_by_slot.get(claim.slot) == claim

    def note_stored(self, claim: KeyClaim) -> None:
        self._stored_by_call[claim.call] = self._stored_by_slot[claim.slot] = claim

    def store(self, claim: KeyClaim, parents: tuple[str, ...]) -> None:
        """Record a claim outside the job's transactions, unless it is stored."""
        steps, value = self._steps, {CLAIM_KEY: list(claim)}
        with steps.write_lock:
            names = (f"{CALL_KEY}{claim.call}:{number}" for number in count(1))
            while not self.is_stored(claim):
                name = next(name for name in names if name not in steps.history.steps)
                # A run that has lost its lease may have written another claim under this name.
                if steps.record_in_step(name, Header(parents=parents), value) == value:
                    self.note_stored(claim)


def call_off_loop(function: Callable[[], None], hooks: Hooks) -> None:
    """Call a function in a new thread and wait for it, because Django refuses queries on an event loop."""
    outcome: Future[None] = Future()

    def call() -> None:
        try:
            function()
            outcome.set_result(None)
        except BaseException as error:
            outcome.set_exception(error)
        finally:
            call_hook(hooks.thread_ended)

    threading.Thread(target=copy_context().run, args=(call,), name="belay-key", daemon=True).start()
    outcome.result()
