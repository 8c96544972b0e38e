"""What an interface asks for, and what it gets back."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple, TypeAlias

from django_belay.contract.actions import Action
from django_belay.contract.state import State
from django_belay.records import retry_reasons
from django_belay.records.tags import TagDigests
from django_belay.storage.base import Controlled, ReasonCode
from django_belay.storage.base.erasure import OWED_REASON

RiskCode: TypeAlias = Literal[
    "ancestor_undone",
    "handler_step",
    "replaced",
    "owed_undo",
    "undoes_ancestor",
    "result_needed",
    "copy_remains",
    "other_tags",
    "waiting",
]

_REASONS: Final[dict[RiskCode, str]] = {
    "ancestor_undone": retry_reasons.ANCESTOR_REASON + ", job {job_id}, are due or have started",
    "handler_step": retry_reasons.HANDLER_STEP_REASON + " {step!r}, which may have undone its work",
    "replaced": retry_reasons.SIDE_EFFECT_REASON + " overwrite the work of job {job_id}, which replaced it",
    "owed_undo": OWED_REASON,
    "undoes_ancestor": retry_reasons.SIDE_EFFECT_REASON
    + " fail its ancestor, job {job_id}, and undo its work",
    "result_needed": retry_reasons.SIDE_EFFECT_REASON + " fail an unfinished job that reads its result",
    "copy_remains": retry_reasons.SIDE_EFFECT_REASON
    + " leave a copy of its data in job {job_id}, which still needs it",
    "other_tags": retry_reasons.OTHER_TAGS_REASON,
    "waiting": retry_reasons.WAITING_REASON,
}
_WAYS_OUT: Final = {"retry": "retry it by its ID", "fork": "fork it"}


class Risk(NamedTuple):
    """How an action on a job could lose, undo or repeat work as a side effect.

    Attributes:
        job_id: The job whose work is at stake. It is ``None`` for a job's own handler, wait, result or links.
        step: For ``"handler_step"``, the step that was called while an error was handled.
        way_out: If that handler is going to freeze the job again, what finishes the job without a change of its code.
    """

    code: RiskCode
    job_id: int | None = None
    step: str | None = None
    way_out: Literal["retry", "fork"] | None = None

    @property
    def reason(self) -> str:
        reason = _REASONS[self.code].format(job_id=self.job_id, step=self.step)
        if self.way_out:
            reason += f", and unchanged code freezes it again, so {_WAYS_OUT[self.way_out]}"
        return reason


@dataclass(frozen=True, slots=True)
class Request:
    """An action, and how its jobs were chosen.

    Attributes:
        is_group: False only if a person has chosen one job by its ID. A group skips every job that has a risk.
        children: For a retry, first retry each job's failed and cancelled descendants.
        dependents: For a retry, also retry the workflow members that were cancelled because of the jobs.
        accepted: The risks that the person was shown. Executing skips the one job if it has another by then.
        tags: The tags by which the jobs were found. An erasure skips a job that has continued with others.
    """

    action: Action
    is_group: bool
    children: bool = False
    dependents: bool = False
    accepted: Collection[str] = frozenset()
    tags: TagDigests | None = None


@dataclass(slots=True, kw_only=True)
class Item:
    """What an action will do, or did, to one job.

    Attributes:
        result: The outcome. In a plan, its ``state`` is the job's present one.
        risk: Why the job is skipped or, if it was chosen by its ID, what the person must be told.
        is_selected: False for a child, descendant or dependent that the request includes.
        is_deferred: Whether the action waits for the caller's transaction to commit.
        has_cleanup: In the plan of a cancellation, whether the job has compensations, and so gets a cleanup job.
        effects: In the plan of a cancellation, numbers of compensations and of unfinished descendants. ``undos`` will run,
            and ``stopped`` are cancelled first. ``possible_undos`` and ``possibly_stopped`` are the same, but only if
            a running job stops before its end. The compensations wait for ``frozen``, and ``children`` continue.
    """

    result: Controlled
    risk: Risk | None = None
    workflow_id: str | None = None
    is_selected: bool = True
    is_deferred: bool = False
    has_cleanup: bool = False
    effects: Counter[str] = field(default_factory=Counter)

    @property
    def job_id(self) -> int:
        return self.result.job_id

    @property
    def state(self) -> State | None:
        return self.result.state

    @property
    def reason(self) -> str | None:
        return self.result.reason

    @property
    def done(self) -> bool:
        return self.result.done

    @property
    def requested(self) -> bool:
        return self.result.requested

    @property
    def code(self) -> ReasonCode | RiskCode | None:
        """A stable identifier of ``reason``."""
        return self.risk.code if self.risk and self.reason == self.risk.reason else self.result.code
