"""Hand one ``@step`` call its idempotency key, once a later run is sure to find it. ``calls.keys`` chooses it."""

from contextlib import suppress
from functools import cached_property
from weakref import ref

from django_belay._compat.cpython import find_running_loop
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.caller.step_definition import StepDefinition
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.calls import keys
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.exceptions import LeaseLost, StepMismatch, Unavailable
from django_belay.records.call_keys import KeyRecord
from django_belay.records.step_history import Header


class CallKey:
    """The key of one call. The call sets ``runner``, ``is_in_function`` and ``has_returned``.

    Args:
        header: The header of the records inside the call.
        occurrence: The number of this call among the sequence's calls with the same step and arguments.

    Attributes:
        runner: The task or thread that runs the call, if earlier runs have made records.
        is_in_function: Whether the step's function is running.
        has_returned: Whether that function has returned.
        is_lost: Whether the key was withheld because another call has used it.
        was_stored_in_advance: Whether its record was stored before an attempt, in case that would read it.
    """

    def __init__(
        self,
        job_run: DurableRun,
        calls: Calls,
        definition: StepDefinition,
        outer: CallSequence,
        header: Header,
        occurrence: int,
    ) -> None:
        self._job_run, self._definition, self._outer = job_run, definition, outer
        self._calls, self._run = calls, job_run.run
        self._header = header
        self._name, self._arguments, self._occurrence = header.call, header.arguments, occurrence
        self.runner: ref[object] | None = None
        self.is_in_function = self.has_returned = self.is_lost = self._owes_record = False
        self.was_stored_in_advance = False
        # The name of the record that was stored before this attempt, until the attempt asks for its key.
        self._unused_record: str | None = None

    def get_runner(self) -> object:
        return self.runner() if self.runner else None

    @cached_property
    def digest(self) -> str:
        return fingerprint([self._job_run.job.id, self._definition.name, self._arguments, self._occurrence])

    @cached_property
    def record(self) -> KeyRecord:
        return self._calls.keys.choose(self._name, self._outer.path, self.digest)

    def get(self) -> str:
        """Return the key.

        A test may keep a ``StepInfo`` and read it after the run. The call can no longer use the key then.
        """
        if not self._run.has_ended:
            self._note_read()
        elif self.is_in_function and not self._calls.keys.is_stored(self.record):
            raise LeaseLost  # The function has outlived its run, as after a timeout that it ignored.
        return keys.format_key(self._job_run.job, self.record.key_name)

    def _note_read(self) -> None:
        if self.is_in_function and self._may_replace_call():
            self.refuse_if_withheld(f"asked for the idempotency key of step {self._name!r}")
        self._unused_record = None
        self._check_lost()
        self._header.has_read_key = True
        if find_running_loop() is None:
            self.store()
        else:
            keys.asks_on_loop[self._definition.identifier] = True
            # A step that was not expected to ask blocks the loop here. Its later calls in this process don't.
            if self.must_store():
                keys.call_off_loop(self.store, self._job_run.services.hooks)

    def _check_lost(self) -> None:
        """Withhold the new key of a call that has moved and lost its own."""
        former = self._calls.keys.find_lost(self.record)
        if former is None:
            return
        problem = (
            f"Step {self._name!r} has the arguments that {former!r} had in an earlier run, but not its "
            f"idempotency key, because {former!r} has since used that key with other arguments."
        )
        self.is_lost = True
        error = StepMismatch(
            f"{problem} Check with the service which of the two calls had its effect, and make up for a "
            f"missing one. To run {self._name!r} with a new key, fork the job. To end the job instead, "
            "cancel it, which runs its compensations. Guard a new call of the same step with patched()."
        )
        self._job_run.refusals.stop(error, problem, self._header.parents)

    def refuse_if_withheld(self, action: str) -> None:
        """Freeze the job if the call may not get a key. ``action`` says what needed one."""
        if unanswered := self.find_unanswered():
            self._job_run.refusals.refuse_for(unanswered, action, self._header.parents)

    def find_unanswered(self) -> str | None:
        """Return the earlier run's call that keeps this one from getting a key, if any."""
        if not self._may_replace_call():
            return None
        run_keys = self._calls.keys
        # If the key is stored, an earlier attempt in this run has got it.
        is_new = run_keys.is_new(self.record) and not run_keys.is_stored(self.record)
        return self.find_replaced() if is_new else None

    def find_replaced(self) -> str | None:
        """Return the earlier run's call that this one may have replaced, if any."""
        if not self._may_replace_call():
            return None
        refusals, runner = self._job_run.refusals, self.get_runner()
        return refusals.find_unanswered(self._outer, runner) or refusals.find_child(self._outer, runner)

    def _may_replace_call(self) -> bool:
        return bool(self._calls.history.loaded)

    def must_store(self) -> bool:
        is_running = self._run.is_active and not self.has_returned
        return is_running and not self._calls.keys.is_stored(self.record)

    def store(self) -> str | None:
        """Store the key's record unless it is stored, and return its name. This blocks."""
        if not self.must_store():
            return None
        with self._run.uninterrupted():
            self._owes_record = not self._job_run.services.hooks.can_write()
            if self._owes_record:
                return None
            return self._calls.keys.store(self.record, self._outer.parents)

    def store_in_advance(self) -> None:
        self._unused_record = None if self.find_unanswered() else self.store()
        if self._unused_record:
            self.was_stored_in_advance = True

    @property
    def is_unsettled(self) -> bool:
        return bool(self._unused_record or self._owes_record)

    def settle(self) -> None:
        """After a failed attempt, make the key's record count if and only if the key was read. This blocks."""
        if self._owes_record:
            self.store()
        name, self._unused_record = self._unused_record, None
        if name and self._run.is_active:
            with suppress(LeaseLost, Unavailable), self._run.uninterrupted():  # Keep the step's own error.
                self._calls.keys.mark_unused(self.record, name, self._outer.parents)
