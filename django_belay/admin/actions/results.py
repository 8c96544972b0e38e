"""The per-job results of an action, and the reason codes for skipped jobs."""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias

from django_belay.storage.base import Controlled, ReasonCode

SkipCode: TypeAlias = (
    ReasonCode | Literal["dependency_failed", "erased", "no_signal", "replay_diverged", "state_changed"]
)


class Skip(NamedTuple):
    """A job for which an action did not succeed.

    ``detail`` is the job's state for the code ``"wrong_state"``, and the error message for ``"other"``.
    """

    job_id: int
    code: SkipCode
    detail: str = ""


Result: TypeAlias = Controlled | Skip


def get_skip(result: Result) -> Skip | None:
    """Return the reason that a job was skipped, or ``None`` if it was changed."""
    if isinstance(result, Skip):
        return result
    if result.code is None:
        return None
    detail = {"wrong_state": result.state, "other": result.reason}.get(result.code)
    return Skip(result.job_id, result.code, detail or "")
