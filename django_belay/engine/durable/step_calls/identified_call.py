"""One call of a ``@step`` function, as both ``RecordedCall`` and ``LiveCall`` need to know it."""

from dataclasses import dataclass
from typing import Any, NoReturn

from django_belay.contract.error_entry import note_mismatch
from django_belay.contract.json_value import JsonError
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.caller.step_definition import StepDefinition
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.limits.throttling import Throttle
from django_belay.engine.durable.step_calls import step_retries
from django_belay.engine.durable.step_calls.argument_watch import ArgumentWatch
from django_belay.engine.durable.step_calls.call_key import CallKey
from django_belay.engine.logs.failed_arguments import Invocation
from django_belay.exceptions import StepMismatch
from django_belay.records.final_work import advise_fork
from django_belay.records.step_history import Header
from django_belay.records.value_types import decode_result


@dataclass(slots=True, eq=False)
class IdentifiedCall:
    """A call that ``step_call.identify()`` has named.

    Attributes:
        calls: ``job_run.calls``, which is a property and so costs more to read.
        outer: The sequence that made the call.
        header: The header of the records inside the call. Its attempts add what they have done so far.
        values: All arguments, by parameter.
        watch: What follows the arguments, unless they are all scalars.
        next_attempt: The number of the step's first attempt that had no record when the call was made.
        throttle: The rate limit that applies to the call.
    """

    job_run: DurableRun
    calls: Calls
    definition: StepDefinition
    name: str
    outer: CallSequence
    header: Header
    key: CallKey
    invocation: Invocation
    values: dict[str, Any]
    watch: ArgumentWatch | None
    next_attempt: int = 1
    throttle: Throttle | None = None

    def derive_outer_header(self) -> Header:
        """Return the header of a record that lies beside the call instead of inside it, such as its result."""
        header = self.header
        return Header(  # replace() is slow.
            self.outer.parents,
            header.call,
            header.position,
            header.batch,
            header.arguments,
            header.hashes,
            header.argument_effects,
            header.instances,
            header.changes,
            header.has_read_key,
            schema=header.schema,
        )

    def create_policy(self) -> step_retries.RetryPolicy:
        return step_retries.RetryPolicy(self.job_run, self.definition.retries, self.definition.given)

    def get_callback_delay(self, error: Exception, attempt: int) -> float | None:
        return self.create_policy().get_callback_delay(error, attempt, self.outer)

    def get_waited_s(self) -> float:
        """Return the time that does not count toward the step's timeout."""
        throttles = self.job_run.throttles
        unrelated_s = throttles.get_waits_outside_s(self.name) if throttles else 0.0
        return self.job_run.run.waited_s - unrelated_s + self.job_run.get_waited_s(self.name)

    def decode(self, data: Any) -> Any:
        try:
            return decode_result(data, self.definition.codec)
        except JsonError as error:
            self.raise_mismatch(
                "its recorded value does not match its return annotation",
                detail=f" (value{error.short_path}: {error.message})",
            )

    def note_nested_error(self, error: Exception) -> None:
        if self.outer.step and self.job_run.services.options.step_defaults:
            self.outer.step.nested_errors.add(error)

    def raise_mismatch(self, problem: str, advice: str = "", *, detail: str = "") -> NoReturn:
        calls, job = self.calls, self.job_run.run.job
        recorded = calls.history.calls.get(self.header.position)
        origin = repr(recorded.call) if recorded else "an earlier step"
        fork = f"To repeat the job's work from {origin} instead, fork it from there."
        fork = advise_fork(job.id, list(calls.history.steps.values()), fork)
        error = StepMismatch(
            f"Job {job.id} called step {self.name!r}, but {problem}{detail}. {advice}"
            f"{path_checks.GUARD_CHANGE} {fork}"
        )
        if recorded:
            note_mismatch(error, recorded.call, self.name)
        calls.mismatch(error, f"It called step {self.name!r}, but {problem}.")
        raise calls.request_stop(error)
