"""The record of a job that has stopped, because it made durable calls after an error. See ``engine.durable.failures``.

It is the value of the ``UNDONE`` step of a failed job, and of a ``HELD`` step of a frozen one. A retry by the job's ID
turns either into a ``FORCED`` step, which later runs read.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Final

from django_belay.contract.job import JSON, Job, Step
from django_belay.records import legacy, unfreezing
from django_belay.records.cleanup import CLEANED_UP, HELD, UNDONE
from django_belay.records.final_work import advise_fork
from django_belay.records.reserved import FORCED, UNFROZEN
from django_belay.records.step_history import read_value

_MAX_LISTED: Final = 5
#: The key of a marker that no run may pass before an unfreeze. It has the job's ID, which a fork's is not.
FREEZES: Final = "freezes"
RETRY_HINT: Final = (
    "To keep automatic retries in future jobs, mark a row as failed in an on_failure job, undo work with "
    "@step(undo=...), call a plain function in the handler, or put the code that can fail in a step with more attempts "
    "(max_attempts or BELAY['STEP_DEFAULTS'])."
)


@dataclass(frozen=True, kw_only=True)
class HandledError:
    """What a job's exception handler did, and how the job can still be finished.

    Attributes:
        calls: The names of the handler's steps and spawns, in order.
        own_calls: How many of those it made itself. The job made the others after it. Releases up to 2.0 left this out.
        depths: For each of its own calls that was inside several handlers, their number.
        is_complete: Whether ``calls`` lists them all. For a record of an earlier release, it has only the last one.
        can_force: Whether a retry by the job's ID may run the failed call again.
        fork_point: Otherwise, the call to fork from, if one is known.
        reopened: The records that no longer count after that retry. Earlier releases left it out after a decision.
        is_decision: Whether its error is a decision.
    """

    calls: Sequence[str] = ()
    own_calls: int | None = None
    depths: dict[str, int] | None = None
    is_complete: bool = True
    can_force: bool = True
    fork_point: str | None = None
    reopened: Sequence[str] | None = None
    is_decision: bool = False

    @classmethod
    def read(cls, marker: Step, earlier: Sequence[Step], job: Job | None = None) -> HandledError:
        """Read a marker that follows the ``earlier`` records. ``can_force`` and ``fork_point`` may need ``job``."""
        value = read_value(marker)
        if not (isinstance(value, dict) and "calls" in value):
            value = legacy.describe_handled_error(earlier, job)
        return cls(**{field.name: value[field.name] for field in fields(cls) if field.name in value})

    @property
    def is_accident(self) -> bool:
        return self.reopened is not None and not self.is_decision

    @property
    def action(self) -> str:
        """What the handler did, as in "its exception handler called 'alert#2'"."""
        return f"called {self.list_calls(repr)}" if self.calls else "made a durable call"

    def list_calls(self, quote: Callable[[str], str] = str) -> str:
        listed = ", ".join(map(quote, self.calls[:_MAX_LISTED]))
        return f"{listed}, …" if len(self.calls) > _MAX_LISTED else listed

    def advise(self, job_id: int, steps: Collection[Step] = ()) -> str:
        """Describe how to finish the job, which has these steps."""
        if self.can_force:
            otherwise = advise_fork(
                job_id, steps, "Otherwise fork it from the first step that must run again."
            )
            return (
                "If the results of its earlier steps still hold, retry it by its ID, as with "
                f'"belay_jobs retry {job_id}". That runs the failed call again. {otherwise}'
            )
        advice = advise_fork(job_id, steps, self._describe_fork(job_id))
        return f"A retry cannot run the failed work again. {advice}"

    def _describe_fork(self, job_id: int) -> str:
        if self.fork_point is None:
            return "Fork it from the first step that must run again."
        return (
            f"If the results of its earlier steps still hold, use fork({self.fork_point!r}) or "
            f'"belay_jobs fork {job_id} --from-step {self.fork_point!r}". Otherwise fork it from an earlier step.'
        )


def is_accident(marker: Step | None) -> bool:
    """Return whether an ``UNDONE`` or ``FORCED`` marker describes an accident."""
    return marker is not None and HandledError.read(marker, ()).is_accident


def list_reopened(marker: Step) -> list[str] | None:
    value = read_value(marker)
    return value.get("reopened") if isinstance(value, dict) else None


def list_repeated(marker: Step) -> Sequence[str]:
    """Return the calls that run again after a retry by ID, if the job reaches them without an error."""
    value = read_value(marker)
    return value["calls"][: value["own_calls"]] if isinstance(value, dict) and value.get("own_calls") else ()


def find_due_freeze(job_id: int, steps: Iterable[Step]) -> Step | None:
    """Return the marker that a job wrote as it was to be frozen after a handler's step, until it is unfrozen."""
    markers = [step for step in steps if step.name.startswith((FORCED, HELD, UNFROZEN))]
    value = read_value(markers[-1]) if markers else None
    return markers[-1] if isinstance(value, dict) and value.get(FREEZES) == job_id else None


def find_held(job: Job, steps: Iterable[Step]) -> HandledError | None:
    """Return the record of the error that has frozen a job, unless the job has run since."""
    # A descendant that is unfrozen writes this record while the job is still frozen.
    unused = unfreezing.name_record(job)
    markers = [
        step for step in steps if step.name.startswith((FORCED, HELD, UNFROZEN)) and step.name != unused
    ]
    return HandledError.read(markers[-1], ()) if markers and markers[-1].name.startswith(HELD) else None


def build_rerun(job: Job, steps: Iterable[Step]) -> dict[str, JSON]:
    """Return the ``FORCED`` marker for a frozen job. It lists nothing if the handler was that of a child job."""
    return asdict(find_held(job, steps) or HandledError(reopened=()))


def find_handled_error(job: Job, steps: Sequence[Step]) -> HandledError | None:
    """Return the record that keeps a job from being retried, unless its cleanup has also run."""
    names = [step.name for step in steps]
    if UNDONE not in names or any(name in names for name in CLEANED_UP):
        return None
    index = names.index(UNDONE)
    return HandledError.read(steps[index], steps[:index], job)
