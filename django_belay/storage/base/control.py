"""Operator actions on jobs, such as retry and cancel (§8.6)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal, Protocol, TypeAlias

from django_belay.contract.actions import Action, Cancel, Erase, Freeze, Move, Reschedule, Retry, Unfreeze
from django_belay.contract.state import State

ReasonCode: TypeAlias = Literal["not_found", "wrong_state", "key_held", "other"]
# These texts and the fields of Controlled are stored in journals, so the code is derived from the text.
_REASONS: Final[dict[ReasonCode, str]] = {
    "not_found": "not found",
    "wrong_state": "state is",
    "key_held": "key held by",
}


@dataclass(slots=True, kw_only=True, frozen=True)
class Controlled:
    """The result of an operation such as cancel, retry or move on one job.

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

    @property
    def done(self) -> bool:
        """Whether the job was changed."""
        return self.reason is None

    @property
    def code(self) -> ReasonCode | None:
        """A stable identifier of ``reason``, or ``None`` if the job was changed."""
        if self.reason is None:
            return None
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
    def blocked(cls, job_id: int, state: State, *, holder_id: int) -> Controlled:
        """Return the result for a job whose unique key is held by the job ``holder_id``."""
        return cls(job_id=job_id, state=state, reason=f"{_REASONS['key_held']} {holder_id}")


class ControlStorage(Protocol):
    def control(self, action: Action, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        """Apply an action to jobs, and return their results in the given order.

        A retry handles dependencies before their dependents. When a tree is cancelled, the results of the
        unfinished descendants follow that of their root.
        """

    # Released versions know actions only as these RPC operations. A new action needs no such method.

    def retry(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Retry(), [job_id], now=now)[0]

    def retry_many(self, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        return self.control(Retry(), job_ids, now=now)

    def retry_with_budget(
        self, job_id: int, *, usd_micros: int | None, tokens: int | None, now: datetime
    ) -> Controlled:
        return self.control(Retry(usd_micros=usd_micros, tokens=tokens), [job_id], now=now)[0]

    def request_cancel(
        self, job_id: int, *, reason: str, tree: bool = False, now: datetime
    ) -> list[Controlled]:
        return self.control(Cancel(reason=reason, tree=tree), [job_id], now=now)

    def cancel_many(self, job_ids: Sequence[int], *, reason: str, now: datetime) -> list[Controlled]:
        return self.control(Cancel(reason=reason), job_ids, now=now)

    def reschedule(self, job_id: int, *, ready_at: datetime, now: datetime) -> Controlled:
        return self.control(Reschedule(ready_at=ready_at), [job_id], now=now)[0]

    def move(
        self, job_id: int, *, queue: str | None = None, priority: int | None = None, now: datetime
    ) -> Controlled:
        return self.control(Move(queue=queue, priority=priority), [job_id], now=now)[0]

    def freeze(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Freeze(), [job_id], now=now)[0]

    def unfreeze(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Unfreeze(), [job_id], now=now)[0]

    def erase_payload(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Erase(), [job_id], now=now)[0]


def call_released_operations(
    storage: ControlStorage, action: Action, job_ids: Sequence[int], now: datetime
) -> list[Controlled] | None:
    """Apply an action with the operations that a released journal owner knows, or return ``None``."""
    match action:
        case Retry(usd_micros=None, tokens=None):
            return storage.retry_many(job_ids, now=now)
        case Retry(usd_micros=usd, tokens=tokens):
            return [storage.retry_with_budget(pk, usd_micros=usd, tokens=tokens, now=now) for pk in job_ids]
        case Cancel(reason=reason, tree=False):
            return storage.cancel_many(job_ids, reason=reason, now=now)
        case Cancel(reason=reason):
            trees = (storage.request_cancel(pk, reason=reason, tree=True, now=now) for pk in job_ids)
            return [result for tree in trees for result in tree]
        case Reschedule(ready_at=ready_at):
            return [storage.reschedule(pk, ready_at=ready_at, now=now) for pk in job_ids]
        case Move(queue=queue, priority=priority):
            return [storage.move(pk, queue=queue, priority=priority, now=now) for pk in job_ids]
        case Freeze():
            return [storage.freeze(pk, now=now) for pk in job_ids]
        case Unfreeze():
            return [storage.unfreeze(pk, now=now) for pk in job_ids]
        case Erase():
            return [storage.erase_payload(pk, now=now) for pk in job_ids]
    return None
