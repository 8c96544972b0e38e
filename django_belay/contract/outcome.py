"""The possible outcomes of an attempt, and the changes each makes to the job's row (§7)."""

import hashlib
import re
from dataclasses import dataclass
from datetime import datetime
from typing import Final, TypeAlias, assert_never

from django_belay.contract.job import JSON
from django_belay.contract.state import State

CANCEL_REQUESTED: Final = "cancel_requested"
#: The value of both await columns while a job waits for the first of several signals. See ``wait_record``.
ANY_SIGNAL: Final = "$any"
#: The prefix of the ``await_scope`` of a job that ``Frozen`` has paused. It has no ``await_name``.
MISMATCH_SCOPE: Final = "$mismatch:"
#: The key of an error entry that says how the job's code differs from its step history, or what its accident was.
DIFFERENCE: Final = "difference"
#: The keys that are true in the entry of a job that an accident froze, and of a child job that failed by a decision.
ACCIDENT: Final = "accident"
DECISION: Final = "decision"
#: The key that names the calls of a handler that has stopped the job or a child job. They may have undone work, so a
#: retry or unfreeze of a group skips the job and its descendants.
HANDLER_STEP: Final = "handler_step"
#: The key that is true if even a retry by the job's ID can't run the failed call again.
NO_RERUN: Final = "no_rerun"
#: Like ``HANDLER_STEP``, for a handler that every run returns to. A group skips only the job's descendants.
FALLBACK_STEP: Final = "fallback_step"
#: The key that is true if a job was cancelled only because an ancestor was aborted.
WITH_PARENT: Final = "with_parent"
#: The key that is true if a rule has given the reason for a cancellation. Any other reason is only text.
AUTOMATIC: Final = "automatic"


@dataclass(slots=True, frozen=True)
class Succeeded:
    """The job returned normally. ``result`` is its encoded return value, if any."""

    result: bytes | None = None


@dataclass(slots=True, frozen=True)
class Continued(Succeeded):
    """The job succeeded, and the job that its ack enqueues takes over its unique key and unread signals."""


@dataclass(slots=True, kw_only=True, frozen=True)
class Retried:
    """The attempt failed, and the job will run again at ``ready_at``.

    Attributes:
        adds_attempt: Whether to raise ``max_attempts`` by one, because the job is not to blame for the failure.
    """

    ready_at: datetime
    error: dict[str, JSON]
    adds_attempt: bool = False


@dataclass(slots=True, kw_only=True, frozen=True)
class Failed:
    """The job failed and will not be retried automatically."""

    error: dict[str, JSON]


@dataclass(slots=True, kw_only=True, frozen=True)
class Frozen:
    """The job is paused instead of failed, because of a mismatch with its step history or an accident.

    This has the effect of an ack to ``ready`` and of the ``Freeze`` action, in one write. The contract has no such
    outcome (§4, §8.6). It does not consume an attempt.
    """

    error: dict[str, JSON]

    @property
    def scope(self) -> str:
        """The ``await_scope`` that tells the job from those that an operator froze, and groups it by difference."""
        return MISMATCH_SCOPE + hash_difference(str(self.error.get(DIFFERENCE)))


def hash_difference(difference: str) -> str:
    """Return what groups a difference. It omits the numbers of calls, which depend on the lengths of loops."""
    return hashlib.sha256(re.sub("#[0-9]+", "", difference).encode(errors="replace")).hexdigest()[:16]


@dataclass(slots=True, kw_only=True, frozen=True)
class Cancelled:
    """The job was cancelled. ``reason`` is recorded in its ``errors`` column."""

    reason: str


@dataclass(slots=True, kw_only=True, frozen=True)
class Snoozed:
    """The job was snoozed or released by its worker. This does not consume an attempt.

    Attributes:
        is_declined: Whether the worker cannot run the job, and leaves it to another. This is not stored.
    """

    until: datetime
    is_declined: bool = False


@dataclass(slots=True, kw_only=True, frozen=True)
class Awaiting:
    """The job is suspended until a signal arrives. This does not consume an attempt.

    Attributes:
        scope: The scope stored in the job's row.
        read_scopes: All scopes in which a signal can wake the job.
        newer_than: If set, only a signal sent after this time wakes the job.
        others: Further signals, any of which also wakes the job. Their deadlines are ignored.
    """

    scope: str
    name: str
    read_scopes: tuple[str, ...]
    deadline: datetime | None = None
    newer_than: datetime | None = None
    others: tuple[Awaiting, ...] = ()

    def list_signals(self) -> list[tuple[str, str, datetime | None]]:
        """Return the scope, name and ``newer_than`` of every signal that can wake the job."""
        signals = (
            (scope, wait.name, wait.newer_than)
            for wait in (self, *self.others)
            for scope in (wait.scope, *wait.read_scopes)
        )
        return list(dict.fromkeys(signals))


Outcome: TypeAlias = Succeeded | Continued | Retried | Failed | Frozen | Cancelled | Snoozed | Awaiting


@dataclass(slots=True, kw_only=True)
class Changes:
    """The column changes for a job's state transition, apart from clearing its lease.

    ``finished_at`` is always written, even if it is ``None``, and so is ``ready_at`` unless ``keep_ready_at``
    is set. ``error``, if any, is appended to ``errors``. ``result`` is written only on success. ``wait`` is a
    wait for several signals, which does not fit in the row and is stored with it.

    Treat instances as read-only. The class is not frozen because that would slow down every ack.
    """

    state: State
    ready_at: datetime | None = None
    keep_ready_at: bool = False
    attempt_delta: int = 0
    adds_attempt: bool = False
    error: dict[str, JSON] | None = None
    result: bytes | None = None
    finished_at: datetime | None = None
    await_scope: str | None = None
    await_name: str | None = None
    keep_await: bool = True
    wait: Awaiting | None = None


def apply_outcome(
    outcome: Outcome, *, now: datetime, cancel_requested: bool, signal_present: bool = False
) -> Changes:
    """Return the changes that an outcome makes to a running job. The caller must check the lease.

    Args:
        cancel_requested: The job's cancel flag, read under the row lock. If it is set, an outcome that would
            leave the job unfinished cancels it instead.
        signal_present: Whether the awaited signal already exists, checked under the scope locks. If so, the
            job becomes ``ready`` instead of ``awaiting``.
    """
    if cancel_requested and isinstance(outcome, Continued | Retried | Frozen | Snoozed | Awaiting):
        error = outcome.error if isinstance(outcome, Retried | Frozen) else None
        return _cancelled(CANCEL_REQUESTED, now=now, error=error)
    match outcome:
        case Succeeded(result):
            return Changes(
                state="succeeded", keep_ready_at=True, result=result, finished_at=now, keep_await=False
            )
        case Retried(ready_at=ready_at, error=error):
            return Changes(state="ready", ready_at=ready_at, error=error, adds_attempt=outcome.adds_attempt)
        case Failed(error=error):
            return Changes(state="failed", keep_ready_at=True, error=error, finished_at=now)
        case Frozen(error=error):
            return Changes(
                state="paused",
                ready_at=now,
                attempt_delta=-1,
                error=error,
                await_scope=outcome.scope,
                keep_await=False,
            )
        case Cancelled(reason=reason):
            return _cancelled(reason, now=now)
        case Snoozed(until=until):
            return Changes(state="ready", ready_at=until, attempt_delta=-1)
        case Awaiting() if signal_present:
            return Changes(state="ready", ready_at=now, attempt_delta=-1, keep_await=False)
        case Awaiting(scope=scope, name=name, deadline=deadline, others=others):
            return Changes(
                state="awaiting",
                ready_at=deadline,
                attempt_delta=-1,
                await_scope=ANY_SIGNAL if others else scope,
                await_name=ANY_SIGNAL if others else name,
                keep_await=False,
                wait=outcome if others else None,
            )
        case _:
            assert_never(outcome)


def _cancelled(reason: str, *, now: datetime, error: dict[str, JSON] | None = None) -> Changes:
    entry: dict[str, JSON] = {**(error or {}), "reason": reason}
    return Changes(state="cancelled", keep_ready_at=True, error=entry, finished_at=now)


def reclaim_outcome(
    *, attempt: int, max_attempts: int, now: datetime, ready_at: datetime
) -> Retried | Failed:
    """Return the outcome for a job whose lease expired: a retry, or a failure if no attempts remain (§6).

    ``ready_at`` must come from the default backoff, never from the job's own backoff.
    """
    error: dict[str, JSON] = {"error": "lease_expired", "at": iso(now), "attempt": attempt}
    if attempt < max_attempts:
        return Retried(ready_at=ready_at, error=error)
    return Failed(error=error)


def iso(timestamp: datetime) -> str:
    """Format a UTC timestamp as ISO 8601 with a ``Z`` suffix."""
    return timestamp.isoformat().replace("+00:00", "Z")
