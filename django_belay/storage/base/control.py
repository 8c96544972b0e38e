"""Operator actions on jobs, such as retry and cancel (§8.6)."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal, Protocol, TypeAlias

from django_belay.contract.actions import Action, Update
from django_belay.contract.job import Job
from django_belay.contract.state import State
from django_belay.records.retry_reasons import (
    ANCESTOR_REASON,
    CANCELLED_AGAIN,
    ERASED_REASON,
    HANDLER_REASON,
    OVERDUE_REASON,
    SIDE_EFFECT_REASON,
    UNCONFIRMED_REASON,
    UNDONE_REASON,
    WAITING_REASON,
)
from django_belay.storage.base.declarations import read, write

ReasonCode: TypeAlias = Literal[
    "not_found",
    "wrong_state",
    "key_held",
    "undone",
    "erased",
    "waiting",
    "unconfirmed",
    "overdue",
    "dependency_failed",
    "side_effect",
    "other",
]
# These texts and the fields of Controlled are stored in journals, so the code is derived from the text.
_REASONS: Final[dict[ReasonCode, str]] = {
    "not_found": "not found",
    "wrong_state": "state is",
    "key_held": "key held by",
    "undone": UNDONE_REASON,
    "erased": ERASED_REASON,
    "waiting": WAITING_REASON,
    "unconfirmed": UNCONFIRMED_REASON,
    "overdue": OVERDUE_REASON,
    "dependency_failed": CANCELLED_AGAIN,
    "side_effect": SIDE_EFFECT_REASON,
}


@dataclass(slots=True, kw_only=True, frozen=True)
class Controlled:
    """The result of an operation such as cancel, retry or move on one job. It is true if the job was changed.

    Attributes:
        job_id: The job's ID.
        state: The job's state after the operation, or ``None`` if the job does not exist.
        reason: Why the job was left unchanged, such as ``"state is running"`` or ``"key held by 17"``.
            ``None`` if the operation succeeded.
        requested: Whether cancellation was requested for a running job. The job stops at its next step
            boundary.
    """

    job_id: int
    state: State | None
    reason: str | None = None
    requested: bool = False

    def __bool__(self) -> bool:
        return self.done

    @property
    def done(self) -> bool:
        """Whether the job was changed."""
        return self.reason is None

    @property
    def code(self) -> ReasonCode | None:
        """A stable identifier of ``reason``, or ``None`` if the job was changed."""
        if self.reason is None:
            return None
        if self.reason.startswith((HANDLER_REASON, ANCESTOR_REASON)):
            return "undone"
        return next((code for code, text in _REASONS.items() if self.reason.startswith(text)), "other")

    @classmethod
    def missing(cls, job_id: int) -> Controlled:
        """Return the result for a job that does not exist."""
        return cls(job_id=job_id, state=None, reason=_REASONS["not_found"])

    @classmethod
    def refused(cls, job_id: int, state: State) -> Controlled:
        """Return the result for a job whose state does not allow the operation."""
        return cls(job_id=job_id, state=state, reason=f"{_REASONS['wrong_state']} {state}")

    @classmethod
    def not_updated(cls, action: Update, job_id: int, state: State) -> Controlled:
        """Return the result for a job whose state is not in ``action.get_states()``."""
        if state in action.states:
            return cls(job_id=job_id, state=state, reason=WAITING_REASON)
        return cls.refused(job_id, state)

    @classmethod
    def blocked(cls, job_id: int, state: State, *, holder_id: int) -> Controlled:
        """Return the result for a job whose unique key is held by the job ``holder_id``."""
        return cls(job_id=job_id, state=state, reason=f"{_REASONS['key_held']} {holder_id}")


class ControlStorage(Protocol):
    def control(self, action: Action, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        """Apply an action to jobs, and return their results in the given order.

        A retry handles dependencies before their dependents. When a tree is cancelled, the results of the
        unfinished descendants follow that of their root. That and erasing cover every link of a job.
        """

    @write(repeatable=True)
    def erase_child(self, job_id: int, holder_ids: Sequence[int], *, now: datetime) -> Controlled:
        """Erase a job, and the copies of its outcome in these forks and cleanup jobs of its ancestors."""

    @read()
    def find_leaves(self, job_ids: Sequence[int]) -> list[int]:
        """Return the IDs of those jobs that have no child job, no other link and no dependency, in any order."""

    @read()
    def find_copies(self, job_ids: Sequence[int]) -> list[Job]:
        """Return the ``on_failure`` jobs and the cleanup jobs of these rows, in any state and order."""
