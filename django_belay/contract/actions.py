"""The actions that an operator can apply to a job (§8.6).

Each class describes one action, and its fields are the action's parameters. The journal's outbox stores the
class name and the fields. See ``storage.journal.store.layouts`` before you change either.
"""

from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial
from typing import ClassVar, Final, NamedTuple, Self, TypeAlias, get_args

from django_belay.contract import transition
from django_belay.contract.money import Budget
from django_belay.contract.outcome import AUTOMATIC, WITH_PARENT, Cancelled, Changes, apply_outcome
from django_belay.contract.state import INCOMPLETE, TERMINAL, State
from django_belay.contract.validation import MAX_INT4, check_budget, check_name, check_number, check_text
from django_belay.exceptions import InvalidInput


class BaseAction:
    """The description that every action has.

    Attributes:
        name: The operation name in journal records.
        verb: Names the action in messages, as in "freezing job 7".
        summary: One sentence for command help.
        permission: The codename of the permission that a user needs.
        states: The states of the jobs that it applies to. Other jobs are left unchanged.
    """

    name: ClassVar[str]
    verb: ClassVar[str]
    summary: ClassVar[str]
    permission: ClassVar[str]
    states: ClassVar[frozenset[State]]

    @property
    def is_grouped(self) -> bool:
        """Whether several jobs may share a transaction. Otherwise each job gets its own."""
        return False

    def clean(self) -> Self:
        """Return the action to apply for a caller's parameters, or raise ``InvalidInput``."""
        return self


class Columns(NamedTuple):
    """New values for a job's columns. ``None`` keeps the current value.

    Setting ``state`` keeps the wait of an awaiting job, and clears any other job's wait, which has timed out.
    Setting the ``ready_at`` of an awaiting job also stores ``reserved.FORCED_TIMEOUT``, and setting that of a job
    that has retried a step stores ``reserved.RESCHEDULED``. A move makes a job due if it is parked in the line for
    a step's rate limit (``records.step_lines``).
    """

    state: State | None = None
    ready_at: datetime | None = None
    queue: str | None = None
    priority: int | None = None

    @property
    def is_move(self) -> bool:
        return self.queue is not None or self.priority is not None

    def should_notify(self, state: State, now: datetime) -> bool:
        """Return whether workers may be able to claim a job that is in ``state`` after the update."""
        return state in ("ready", "awaiting") and (self.ready_at is None or self.ready_at <= now)


class Update(BaseAction):
    """An action that sets columns of one job without affecting other jobs. It needs only the row's lock."""

    def get_columns(self) -> Columns:
        raise NotImplementedError

    def get_states(self) -> frozenset[State]:
        """Return those of ``states`` that it changes with these parameters."""
        return self.states


class Transition(BaseAction):
    """An action that changes a job's state and may affect its workflow, its parent or its wait.

    Attributes:
        resumes_wait: Whether it returns the job to its wait instead of finishing or holding it. Such an action
            locks the wait's signal scopes rather than the workflow and the parent.
    """

    resumes_wait: ClassVar[bool] = False

    def get_changes(self, job: Subject, now: datetime) -> Changes:
        raise NotImplementedError


class Subject(NamedTuple):
    """The job that a transition applies to. The fields about its wait are set only for ``resumes_wait``.

    ``has_deps`` is also true for a debounced or serial job that must wait for its turn.
    """

    has_deps: bool = False
    is_waiting: bool = False
    signal_present: bool = False


@dataclass(frozen=True, kw_only=True)
class NewDeadline:
    """The deadline that an action gives to the jobs that it resumes. Without ``at`` or ``after``, it removes theirs.

    Attributes:
        if_overdue: Whether to change only a deadline that has passed. A group may contain jobs that must not get one.
    """

    at: datetime | None = None
    after: timedelta | None = None
    if_overdue: bool = False

    @property
    def value(self) -> datetime | timedelta | None:
        return self.at or self.after


def for_group(deadline: NewDeadline | None) -> NewDeadline | None:
    """Return a new deadline for jobs that no person has chosen one by one."""
    return deadline and replace(deadline, if_overdue=True)


@dataclass(frozen=True, kw_only=True)
class Retry(Transition):
    """Run a job again, clearing its cancel flag and allowing one more attempt.

    A job is skipped if another job now has its unique key, or if it has begun to undo its work. So is a job that
    its exception handler has stopped, unless it was given by its ID, which sets ``force``. See ``records.handled_error``. For
    ``after_compensations``, see ``records.resumption``. For ``confirm``, see ``storage.base.confirmations``.

    New limits are set in the same transaction. If the budget is shared, the descendants that it stopped are
    retried too. If there are any, the action succeeds even if the job itself cannot be retried. A job's first
    budget covers the children that it spawns from then on, unless ``excludes_children`` is set.
    """

    name = "retry"
    verb = "retrying"
    summary = "Run failed or cancelled jobs again."
    permission = "retry_job"
    states = frozenset({"failed", "cancelled"})

    usd_micros: int | None = None
    tokens: int | None = None
    include_children: bool = False
    excludes_children: bool = False
    force: bool = False
    after_compensations: bool = False
    confirm: bool = False
    deadline: NewDeadline | None = None

    @classmethod
    def with_budget(
        cls,
        budget: Budget | None,
        *,
        force: bool = False,
        after_compensations: bool = False,
        confirm: bool = False,
        deadline: NewDeadline | None = None,
    ) -> Retry:
        """Return a retry that sets the limits of ``budget``, if there is one."""
        action = cls(
            force=bool(force),
            after_compensations=bool(after_compensations),
            confirm=bool(confirm),
            deadline=deadline,
        )
        if budget is None:
            return action
        check_budget(budget)
        return replace(
            action,
            usd_micros=budget.usd_micros,
            tokens=budget.tokens,
            include_children=bool(budget.include_children),
            excludes_children=budget.include_children is False,
        )

    def for_relatives(self) -> Retry:
        """Return the retry for the descendants and dependents that are retried together with the job."""
        return Retry(confirm=self.confirm, deadline=for_group(self.deadline))

    @property
    def has_budget(self) -> bool:
        return self.usd_micros is not None or self.tokens is not None

    @property
    def is_grouped(self) -> bool:
        return not self.has_budget

    def get_changes(self, job: Subject, now: datetime) -> Changes:
        # Clear the wait, so that the next attempt does not treat it as timed out.
        return Changes(state=transition.retried_state(has_deps=job.has_deps), ready_at=now, keep_await=False)


@dataclass(frozen=True, kw_only=True)
class Cancel(Transition):
    """Cancel a job. A running job is only flagged. See ``records.cancel_requests``.

    Attributes:
        automatic: Whether no person has chosen the jobs. See ``automatically()``.
        with_parent: Whether the jobs are cancelled only because an ancestor was aborted, as a tree's descendants are.
    """

    name = "cancel"
    verb = "cancelling"
    summary = "Cancel unfinished jobs."
    permission = "cancel_job"
    states = INCOMPLETE

    reason: str = field(default="", metadata={"help": "The reason to record with the cancellation."})
    tree: bool = field(default=False, metadata={"help": "Also cancel child jobs and their descendants."})
    interrupt: bool = field(
        default=False, metadata={"help": "Interrupt running jobs instead of waiting for their next step."}
    )
    automatic: bool = False
    with_parent: bool = False

    @classmethod
    def automatically(cls, reason: str, *, interrupt: bool = False) -> Cancel:
        """Return the action with which a rule, rather than a person, cancels a job and its descendants.

        It spares frozen jobs, cleanup jobs and the children of cleanups, with everything below them. It is safe to
        repeat, and keeps the reason of an earlier request. See ``storage.base.trees``.
        """
        return cls(reason=reason, tree=True, interrupt=interrupt, automatic=True).clean()

    @property
    def is_grouped(self) -> bool:
        return not self.tree

    def clean(self) -> Self:
        reason = check_text("reason", self.reason) or "cancelled"
        return replace(self, reason=reason, tree=bool(self.tree), interrupt=bool(self.interrupt))

    def get_changes(self, job: Subject, now: datetime) -> Changes:
        changes = apply_outcome(Cancelled(reason=self.reason), now=now, cancel_requested=False)
        marks = {WITH_PARENT: self.with_parent, AUTOMATIC: self.automatic}
        return replace(changes, error={**(changes.error or {}), **{key: True for key in marks if marks[key]}})

    def for_descendants(self) -> Cancel:
        return replace(self, with_parent=True)


@dataclass(frozen=True, kw_only=True)
class Reschedule(Update):
    """Change when a job is due. With ``keeps_waits``, an awaiting job is left unchanged, so its wait doesn't time out.

    If the job has never been due, a deadline that is a duration moves with it. ``deadline`` is for a retry that ends a
    backoff.
    """

    name = "reschedule"
    verb = "rescheduling"
    summary = "Change when ready jobs run or when waiting jobs time out."
    permission = "reschedule_job"
    states = frozenset({"ready", "awaiting"})

    ready_at: datetime
    keeps_waits: bool = False
    deadline: NewDeadline | None = None

    def get_states(self) -> frozenset[State]:
        return self.states - {"awaiting"} if self.keeps_waits else self.states

    def get_columns(self) -> Columns:
        return Columns(ready_at=self.ready_at)


@dataclass(frozen=True, kw_only=True)
class Move(Update):
    """Give a job another queue, another priority or both."""

    name = "move"
    verb = "moving"
    summary = "Change the queue or priority of jobs that are not running."
    permission = "move_job"
    states = INCOMPLETE - {"running"}

    queue: str | None = None
    priority: int | None = None

    def clean(self) -> Self:
        if self.queue is None and self.priority is None:
            raise InvalidInput("a queue or a priority is required.", path="move")
        if self.queue is not None:
            check_name("the name", self.queue, partial(InvalidInput, path="queue"))
        if self.priority is not None:
            check_number("priority", self.priority, minimum=-MAX_INT4 - 1, maximum=MAX_INT4)
        return self

    def get_columns(self) -> Columns:
        return Columns(queue=self.queue, priority=self.priority)


@dataclass(frozen=True, kw_only=True)
class Freeze(Update):
    name = "freeze"
    verb = "freezing"
    summary = "Keep ready and waiting jobs from running until they are unfrozen."
    permission = "freeze_job"
    states = frozenset({"ready", "awaiting"})

    def get_columns(self) -> Columns:
        return Columns(state="paused")


@dataclass(frozen=True, kw_only=True)
class Unfreeze(Transition):
    """Resume a frozen job. A job that was awaiting keeps waiting unless its signal has arrived."""

    name = "unfreeze"
    verb = "unfreezing"
    summary = "Allow frozen jobs to run again."
    permission = "freeze_job"
    states = frozenset({"paused"})
    resumes_wait = True

    confirm: bool = field(
        default=False,
        metadata={"help": "Also resume jobs with a call that has had no result for over a day."},
    )
    deadline: NewDeadline | None = None

    @property
    def is_grouped(self) -> bool:
        return True

    def clean(self) -> Self:
        return replace(self, confirm=bool(self.confirm))

    def get_changes(self, job: Subject, now: datetime) -> Changes:
        if job.signal_present:
            return transition.wake(now)
        return Changes(
            state="awaiting" if job.is_waiting else "ready", keep_ready_at=True, keep_await=job.is_waiting
        )


@dataclass(frozen=True, kw_only=True)
class Erase(BaseAction):
    """Erase a job's data. Each backend implements this, because it also affects steps, events and signals."""

    name = "erase_payload"
    verb = "erasing"
    summary = "Erase the input, result, step values, events and error messages of finished jobs."
    permission = "erase_payload"
    states = TERMINAL


@dataclass(frozen=True, kw_only=True)
class Dismiss(BaseAction):
    """Mark the last error of a failed job. Nothing else changes, and a later failure adds an unmarked error.

    It also applies to a cancelled cleanup job. See ``records.cleanup.can_dismiss()``.
    """

    name = "dismiss"
    verb = "dismissing"
    summary = "Stop reporting failed jobs as problems. They stay failed and can still be retried."
    permission = "dismiss_job"
    states = frozenset({"failed"})

    @property
    def is_grouped(self) -> bool:
        return True


Action: TypeAlias = Retry | Cancel | Reschedule | Move | Freeze | Unfreeze | Erase | Dismiss
ACTIONS: Final[tuple[type[Action], ...]] = get_args(Action)
