"""The result of replaying a job, as ``client.replay()`` returns it."""

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from django_belay.contract.job import JSON
from django_belay.contract.state import State

ReplayOutcome: TypeAlias = Literal["done", "blocked", "raised", "cancelled", "failed", "snoozed"]
# The keys are part of the JSON output, so they are reworded only for display.
_DISPLAY_TEXT: Final = {
    "it is not in the journal": "not in the step history",
    "the job has not seen its end": "the result of this wait is not recorded",
    "the job waits": "the job is waiting",
    "have not ended": "unfinished",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Blocked:
    """The operation at which a replay stopped.

    Attributes:
        on: ``step``, ``signal``, ``children``, ``sleep``, ``spawn``, ``clear`` (clearing a signal), or
            ``write`` for any other change.
        name: The name of the step, signal, spawn or sleep. For ``children``, the ids of unfinished jobs.
        detail: Why the replay could not continue.
    """

    on: str
    name: str
    detail: str = ""

    def __str__(self) -> str:
        detail = f": {display_text(self.detail)}" if self.detail else ""
        return f"{self.on} {self.name!r}{detail}"


@dataclass(slots=True, kw_only=True)
class Replay:
    """The result of running a job's current code against its step history.

    Attributes:
        job_id: The id of the replayed job.
        kind: The job's registered name.
        state: The job's stored state.
        ending: ``done`` if the code returned, ``raised`` if it raised an exception, or ``blocked`` if it
            reached an operation with no recorded result. Otherwise ``cancelled``, ``failed`` or ``snoozed``.
        value: The return value as JSON data, if ``ending`` is ``done``.
        matches: Whether ``value`` equals the stored result, or ``None`` if there is nothing to compare.
        blocked: The operation at which the replay stopped, with attributes ``on``, ``name`` and ``detail``.
        error: The exception's type and message, or the reason for cancelling, failing or snoozing.
        trace: The exception's traceback, abridged like a stored one.
        read: The names of the recorded steps that the code used, in order of use.
        unread: The names of the recorded steps that the code did not use, in recorded order. Spawns, sleeps,
            waits and cleared signals appear under reserved names such as ``$spawn:pages``. Omitted are those
            that depend on a step that was rolled back or has raised, and those that only a failed attempt uses.
        out_of_order: The recorded and the replayed step name at the first position where the order differs.
        repeated: The step names that the code used more than once.
        misfit: A description of the job's stored state, if ``ending`` contradicts that state.
        divergences: How this replay, or an earlier run of the job, left the step history.
        difference: The first mismatch or divergence, as it would be reported for a frozen job.
        is_ordered: Whether the order of steps must match. False for async jobs, whose steps can overlap.
    """

    job_id: int
    kind: str
    state: State
    ending: ReplayOutcome
    value: JSON = None
    matches: bool | None = None
    blocked: Blocked | None = None
    error: str | None = None
    trace: str | None = None
    read: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)
    out_of_order: tuple[str, str] | None = None
    repeated: list[str] = field(default_factory=list)
    misfit: str | None = None
    is_ordered: bool = True
    divergences: list[str] = field(default_factory=list)
    difference: str | None = None

    @property
    def agrees(self) -> bool:
        """Whether the code used every recorded step once, in order, with an outcome that matches the job."""
        if self.unread or self.repeated or self.divergences or self.misfit or self.matches is False:
            return False
        return self.out_of_order is None or not self.is_ordered


def display_text(text: str) -> str:
    """Return ``Blocked.detail`` or ``Replay.misfit`` as the admin and the text output show it."""
    for value, label in _DISPLAY_TEXT.items():
        text = text.replace(value, label)
    return text
