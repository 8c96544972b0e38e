"""What all durable waits have in common (§7).

A job whose waits cannot end parks, which frees its thread, slot and connection. When it is woken, its code runs
from the start and reaches the same waits again. Each wait therefore records its deadline before it first parks,
and its outcome before the job sees it. It does the same if the run waits in place instead (``concurrency.in_place``).
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Generic, TypeVar

from django_belay.contract.outcome import Awaiting
from django_belay.exceptions import Interrupt, Park, Snooze
from django_belay.parsing.durations import Duration, to_wait

T_co = TypeVar("T_co", covariant=True)

#: Whether the calling code is a branch of a synchronous ``ctx.first()``, which decides which wait ends.
in_branch: ContextVar[bool] = ContextVar("belay_in_branch", default=False)
#: The exception to raise instead of waiting, in a branch that has to unwind.
branch_error: ContextVar[Interrupt | None] = ContextVar("belay_branch_error", default=None)


class Wait(ABC, Generic[T_co]):
    """One call that can suspend a job.

    The constructor numbers the call. It and every method except ``result()`` may block on storage, and are called
    inside ``run.engine()``. The methods may be called from another task, so they must not use ``calls.sequence``.

    Attributes:
        name: The name of the record that gives the outcome its place in the step history.
        deadline: When the wait ends at the latest.
        signal: The signal that ends the wait.
        spawns: The spawns whose children end the wait. Its signal then only wakes the job.
        is_recorded: The result of ``has_ended()`` when the wait was created.
        is_contested: Whether the job could observe another outcome first.
        is_implied: Whether a history may show only through its later records that the wait has ended.
        is_exclusive: Whether ``record()`` consumes something, so that the job must then receive the result.
        is_cancelled: Whether the wait ends with ``Cancel`` once the job waits for nothing else.
        must_park: Whether the run may not wait for it in place.
        in_place_s: The time for which the run has waited for it in place.
    """

    name: str = ""
    deadline: datetime | None = None
    signal: Awaiting | None = None
    spawns: Sequence[str] = ()
    is_recorded = False
    is_contested = False
    is_implied = False
    is_exclusive = False
    is_cancelled = False
    must_park = False
    in_place_s = 0.0

    def has_ended(self) -> bool:
        """Return whether the history has the outcome."""
        return False

    @abstractmethod
    def poll(self) -> bool:
        """Return whether the wait can end now. If it cannot, record what later runs need to continue it."""

    @abstractmethod
    def get_end_time(self) -> datetime:
        """Return when the event that ``poll()`` found happened."""

    @abstractmethod
    def record(self) -> None:
        """Record the outcome that ``poll()`` found."""

    @abstractmethod
    def result(self) -> T_co:
        """Return or raise the outcome."""

    def check_refused(self) -> None:
        """Stop the job if ``record()`` has refused the outcome. Unlike that method, this runs in the caller's task."""

    def prepare_to_park(self, *, is_alone: bool) -> bool:
        """Record what a woken job needs, and return whether to call ``clear_wake_up()`` and poll again."""
        return False

    def clear_wake_up(self) -> None:
        """Clear ``signal`` if it only serves to wake the job. One call serves all waits for that signal."""


class BranchBlocked(Interrupt):
    """Returns from a branch to ``ctx.first()``, with the waits that the branch has reached."""

    def __init__(self, waits: Sequence[Wait[object]]) -> None:
        self.waits = waits


def leave_branch(waits: Sequence[Wait[object]]) -> Interrupt:
    """Return the interrupt for a branch that cannot continue. One that unwinds may wait in its cleanup."""
    error = branch_error.get()
    if error is None:
        return BranchBlocked(waits)
    branch_error.set(None)
    in_branch.set(False)
    return error


def prepare_to_park(waits: Sequence[Wait[object]]) -> bool:
    """Return whether the job can park. Clear before polling again, so that no wake-up is lost (§8.4)."""
    waits = [wait for wait in waits if not wait.is_cancelled] or waits
    cleared = [wait for wait in waits if wait.prepare_to_park(is_alone=len(waits) == 1)]
    for wait in {wait.signal: wait for wait in cleared}.values():
        wait.clear_wake_up()
    return not any(wait.poll() for wait in cleared)


def build_suspension(waits: Sequence[Wait[object]]) -> Interrupt:
    """Return the interrupt that suspends the job until the first of its waits can end."""
    if in_branch.get():
        return leave_branch(waits)
    deadline = get_deadline(waits)
    signal = merge_signals(waits)
    if signal is None:
        assert deadline is not None
        return Snooze(deadline)
    return Park(
        scope=signal.scope,
        name=signal.name,
        read_scopes=signal.read_scopes,
        deadline=deadline,
        newer_than=signal.newer_than,
        others=signal.others,
    )


def get_deadline(waits: Sequence[Wait[object]]) -> datetime | None:
    return min((wait.deadline for wait in waits if wait.deadline), default=None)


def merge_signals(waits: Sequence[Wait[object]]) -> Awaiting | None:
    """Return the signal of the wait with the earliest deadline, with those of the rest as its ``others``."""
    ordered = sorted(waits, key=lambda wait: (wait.deadline is None, wait.deadline))
    signals = list(dict.fromkeys(wait.signal for wait in ordered if wait.signal))
    return replace(signals[0], others=tuple(signals[1:])) if signals else None


def as_timeout(value: Duration | None) -> timedelta | None:
    """Like ``to_wait()``, but ``None`` means no timeout."""
    return None if value is None else to_wait(value)
