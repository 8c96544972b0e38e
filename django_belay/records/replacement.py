"""The records that link a job to its forks, make a fork wait for it, and let a fork replace it.

A replacement is one transaction: it cancels the original, records ``REPLACED`` in its history and inserts the fork.
The two jobs then share compensations as usual, so the original's cleanup undoes only the work that the fork runs again.
"""

from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from django_belay.contract import envelope
from django_belay.contract.actions import Cancel
from django_belay.contract.job import JSON, Step
from django_belay.exceptions import InvalidInput
from django_belay.records import reserved
from django_belay.records.cleanup import COMPENSATING, REPLACED, REPLACED_REASON, STARTED
from django_belay.records.compensations import COMPENSATION, DECLARED, find_undone_step, is_work
from django_belay.records.reserved import SHARING
from django_belay.records.shared_compensations import SHARED, find_shared_id, undone_error
from django_belay.records.step_history import read_value

#: The prefix of a fork's ID in its original's history. ``delete_jobs.sql`` repeats it.
FORKED: Final = SHARING + "fork:"
#: The prefix of an ``Original`` in a fork's history. The name ends with that job's ID.
FOLLOWS: Final = SHARING + "follows:"
#: The prefix of the ID of a failed cleanup job that the fork has waited for.
BLOCKED: Final = SHARING + "blocked:"
#: The step that shows that the fork has stopped waiting.
WAITED: Final = SHARING + "waited"
#: The action that ends a replaced job.
CANCEL: Final = Cancel(reason=REPLACED_REASON)


@dataclass(frozen=True, kw_only=True)
class Original:
    """A job that must have stopped and been cleaned up before a fork starts.

    Attributes:
        length: The number of records that it had when it was forked.
    """

    job_id: int
    is_replaced: bool
    length: int

    @property
    def success_reason(self) -> str:
        """The reason with which the fork is cancelled if the job succeeds."""
        return f"job {self.job_id} succeeded before this fork could replace it"

    def may_have_undone(self, steps: Sequence[Step], kept: Collection[str]) -> bool:
        """Return whether the job added a cleanup after it was forked, which may concern the ``kept`` work."""
        earlier, later = steps[: self.length], steps[self.length :]
        work = [step.name for step in earlier if is_work(step.name)]
        if any(step.name == STARTED for step in later):
            return any(name in kept for name in work)
        first = next(
            (one.name for one in later if is_work(one.name) or one.name.startswith(COMPENSATION)), ""
        )
        is_on_abort = first.startswith(COMPENSATION) and find_undone_step(first) is None
        return is_on_abort and any(name in kept for name in work[-1:])


def find_original_id(meta: JSON) -> int | None:
    """Return the ID of the job that a fork was copied from."""
    match meta:
        case {reserved.ORIGIN_KEY: {"job": int(job_id)}}:
            return job_id
    return None


def list_originals(steps: Collection[Step]) -> list[Original]:
    """Return the jobs that a fork has yet to wait for."""
    follows = [step for step in steps if step.name.startswith(FOLLOWS)]
    if follows and any(step.name == WAITED for step in steps):
        return []
    return [Original(**read_value(step)) for step in follows]


def check_original(job_id: int, state: str, names: Container[str], *, shares: bool, replaces: bool) -> None:
    """Raise ``InvalidInput`` if a job, which has the steps in ``names``, can no longer get this fork."""
    if REPLACED in names:
        raise InvalidInput(f"Job {job_id} has been replaced by a fork. Retry or fork that job instead.")
    if shares and COMPENSATING in names:
        raise undone_error(job_id)
    if replaces and state == "succeeded":
        raise InvalidInput(f"Cannot replace job {job_id} because it has succeeded, so its work is final.")


@dataclass(frozen=True, kw_only=True)
class Link:
    """What the insert of a fork checks and records in the history of its original.

    Attributes:
        shared: The stored list of the compensations that the two jobs share, if there are any.
    """

    original_id: int
    shared: bytes | None
    replaces: bool

    @property
    def needs_original(self) -> bool:
        """Whether the original must exist and pass ``check()``. Otherwise it may have been pruned."""
        return self.replaces or self.shared is not None

    def check(self, state: str, names: Container[str]) -> None:
        """Repeat ``check_original()`` in the insert's transaction, since the original may have moved on."""
        check_original(self.original_id, state, names, shares=self.shared is not None, replaces=self.replaces)

    def get_marks(self, fork_id: int) -> dict[str, bytes]:
        """Return the steps to add to the original, in order. It may already have one of them."""
        marks = {} if self.shared is None else {f"{SHARED}{fork_id}": self.shared}
        if self.replaces:  # DECLARED makes a sweeper notice when the job has stopped.
            marks |= {REPLACED: envelope.encode(fork_id), DECLARED: envelope.encode(None)}
        return marks | {f"{FORKED}{fork_id}": b"null"}


def find_link(meta: JSON, history: Mapping[str, bytes], replaces: int | None) -> Link | None:
    """Return the link of a new fork, from its ``meta``, its steps' values by name and the job that it replaces."""
    for name, value in history.items():
        if shared_id := find_shared_id(name):
            return Link(original_id=shared_id, shared=value, replaces=bool(replaces))
    original_id = replaces or find_original_id(meta)
    return Link(original_id=original_id, shared=None, replaces=bool(replaces)) if original_id else None
