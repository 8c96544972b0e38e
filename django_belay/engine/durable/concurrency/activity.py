"""Tell whether the concurrent tasks of a job can continue, or are blocked until the coordinator acts."""

import asyncio
import gc
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from datetime import datetime
from time import monotonic
from typing import Any

from django_belay._compat import event_loop
from django_belay._compat.event_loop import get_awaited
from django_belay._compat.references import collect_garbage
from django_belay.contract.job import Step
from django_belay.engine.durable import tasks
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.concurrency.dependencies import Task, continues_alone, find_busy, is_working
from django_belay.engine.durable.suspension import Wait
from django_belay.exceptions import ReplayDiverged
from django_belay.utils.boundary import Real

#: How long a call in a thread, such as a query, counts as part of the reaction to the preceding outcome.
REACTION_S = 0.25
#: How much later than in an earlier run a concurrent task may reach a call or be cancelled.
TASK_DELAY_S = 10.0
#: How long work outside steps, or a step that waits for another task, keeps the job from suspending or failing.
GRACE_S = 120.0
#: The same for a task that nothing awaits, such as a heartbeat.
BACKGROUND_GRACE_S = 1.0

#: The number of recent outcomes whose tasks get time to react.
MAX_REACTIONS = 8


@dataclass(eq=False, slots=True)
class BlockedCall:
    """A durable call that blocks its task or thread until the job may observe its outcome.

    Attributes:
        owners: The calling task, followed by the tasks that created it.
        parents: The steps that cannot finish in the meantime.
        record: The name of the outcome's record, if it has one.
        waits: The waits of which one must end first.
        ended_wait: The one that has ended.
    """

    future: asyncio.Future[Any] | Future[Any]
    owners: list[Task]
    parents: tuple[str, ...]
    record: str | None = None
    waits: Sequence[Wait[object]] = ()
    ended_wait: Wait[object] | None = None
    since: float = field(default_factory=Real.monotonic)

    @property
    def is_thread(self) -> bool:
        return isinstance(self.future, Future)


@dataclass(slots=True)
class Reaction:
    """A task that has been unblocked and has not made another durable call. It was waiting for ``awaited``."""

    task: Task
    awaited: object
    recorded_at: datetime | None
    since: float = field(default_factory=Real.monotonic)


class JobActivity:
    """What the tasks of one run are doing in one event loop.

    Attributes:
        blocked_calls: The calls in which tasks and threads are blocked.
        steps: The task of each open step, or ``None`` if the step is in a thread.
        progressed_at: The monotonic time at which a durable call last started or ended.
        reactions: The tasks that may still be handling their last outcomes.
        replay_timeout_s: How long to wait for a task during a replay. It becomes 0 after the first timeout.
    """

    def __init__(self, calls: Calls, loop: asyncio.AbstractEventLoop) -> None:
        self._calls, self._root, self._loop = calls, calls.root, loop
        self.blocked_calls: dict[BlockedCall, None] = {}
        self.steps: dict[str, Task | None] = {}
        self.progressed_at = monotonic()
        self.replay_timeout_s = TASK_DELAY_S
        self._blocked_in_threads: set[BlockedCall] = set()
        self._blocked_steps: Counter[str] = Counter()
        self._waited_s: dict[str, float] = {}
        self._busy_at = 0.0
        self.reactions: list[Reaction] = []

    def add(self, call: BlockedCall) -> None:
        self.blocked_calls[call] = None
        self._blocked_steps.update(call.parents)
        self.reactions = [reaction for reaction in self.reactions if reaction.task not in call.owners[:1]]
        if call.is_thread:
            self._blocked_in_threads.add(call)

    def remove(self, call: BlockedCall) -> None:
        del self.blocked_calls[call]
        call.owners = []  # A cancelled task's traceback refers to the call.
        self._blocked_in_threads.discard(call)
        release(self._blocked_steps, call.parents)
        for step in call.parents:
            self._waited_s[step] = self._waited_s.get(step, 0) + monotonic() - call.since

    def get_waited_s(self, step: str) -> float:
        """Return the total duration of the blocked calls inside a step. Any thread may call this."""
        current = (monotonic() - call.since for call in list(self.blocked_calls) if step in call.parents)
        return self._waited_s.get(step, 0) + max(current, default=0)

    def expect_reaction(self, call: BlockedCall, record: Step | None) -> None:
        for task in call.owners[:1]:
            self.reactions.append(Reaction(task, get_awaited(task), record.inserted_at if record else None))
        del self.reactions[:-MAX_REACTIONS]

    def forget_finished(self) -> None:
        """Drop the reactions of finished tasks, which hold their results or exceptions."""
        self.reactions = [reaction for reaction in self.reactions if not reaction.task.done()]

    def is_reacting(self, next_record: Step | None) -> bool:
        """Return whether a task needs time to handle its last outcome before the job observes another."""
        while self.reactions:
            reaction = self.reactions[0]
            if monotonic() < reaction.since + self._get_reaction_time(reaction, next_record):
                return True
            del self.reactions[0]
        return False

    def _get_reaction_time(self, reaction: Reaction, next_record: Step | None) -> float:
        """Return the seconds that a task gets to handle its outcome, given what it is doing now."""
        task = reaction.task
        if task.done() or task in self.steps.values():
            return 0
        if self._blocked_in_threads and tasks.is_in_job_thread(task):
            has_moved_on = get_awaited(task) is not reaction.awaited
            if has_moved_on:
                return 0  # The task's next call may be queued behind a thread that is blocked.
        gap_s = 0.0
        if next_record and next_record.inserted_at and reaction.recorded_at:
            # A replay allows as much time as passed between the two outcomes when they were recorded.
            recorded_gap = next_record.inserted_at - reaction.recorded_at
            gap_s = min(recorded_gap.total_seconds(), self.replay_timeout_s)
        if tasks.is_in_thread(task):
            return max(gap_s, REACTION_S)
        return gap_s if gap_s > 0 and is_working(self._calls, task) else 0

    def may_continue(self, *, has_timeout: bool) -> bool:
        """Return whether a replay should wait for the tasks to reach the next record."""
        # If a call is blocked in a thread, the running step may need that thread.
        is_in_step = self.has_running_step() and not self._blocked_in_threads
        if not (has_timeout or is_in_step or self._find_busy()):
            return False
        if monotonic() >= self.progressed_at + self.replay_timeout_s:
            self.replay_timeout_s = 0
        return bool(self.replay_timeout_s)

    def is_overdue(self) -> bool:
        return monotonic() >= self.progressed_at + GRACE_S

    def is_running(self, step: str) -> bool:
        return step in self.steps and step not in self._blocked_steps

    def has_running_step(self) -> bool:
        """Return whether a step can make progress. It may need a lock that a blocked task holds."""
        if not any(map(self.is_running, list(self.steps))):
            return False
        is_stuck = self.is_overdue() and not self._find_busy()
        return not is_stuck

    def has_unfinished_step(self, prefixes: tuple[str, ...]) -> bool:
        """Return whether a step with one of these prefixes is running, or is only queued for an outcome."""
        with_outcomes = [call for call in self.blocked_calls if call.ended_wait or not call.waits]
        queued = [name for call in with_outcomes for name in call.parents[:-1]]
        running = filter(self.is_running, list(self.steps))
        return any(name.startswith(prefixes) for name in (*queued, *running))

    def is_starving(self) -> bool:
        """Return whether a wait in synchronous code holds the job's thread while another task needs it."""
        is_held = any(call.waits for call in self._blocked_in_threads)
        return is_held and sum(map(tasks.is_in_job_thread, tasks.list_tasks(self._root, self._loop))) > 1

    def is_busy(self) -> bool:
        """Return whether work outside steps keeps the job from suspending. Report work that it abandons."""
        is_recent = monotonic() < self.progressed_at + BACKGROUND_GRACE_S
        busy = self._find_busy() if is_recent else self.find_needed()
        if busy and self.is_overdue():
            self._report_abandoned()
            return False
        needed = [task for task in busy if tasks.is_needed(self._root, task)]
        # Garbage or a copy of the job's context can make a local lock or event seem shared. Ruling that out
        # scans the whole heap, so do it only if no task is busy for another reason.
        is_unproven = needed and not any(map(continues_alone, needed))
        if is_unproven and collect_garbage(since=(self.progressed_at + monotonic()) / 2):
            busy &= self._find_busy(contexts=tasks.find_contexts(self._root))
        if busy and not is_recent:
            self._busy_at = monotonic()
        return bool(busy)

    def was_kept_busy(self) -> bool:
        """Return whether work that the job needs has kept it from suspending since its last durable call."""
        return self._busy_at > self.progressed_at

    def _report_abandoned(self) -> None:
        gc.collect()
        busy = self.find_needed() & self._find_busy(contexts=tasks.find_contexts(self._root))
        if self._calls.stop is None and busy:
            path = max(map(tasks.get_path, busy))
            subject = f"task {path!r}" if path else "its code"
            with suppress(ReplayDiverged):  # The coordinator stops all tasks with it.
                self._calls.diverge(
                    f"It parked while {subject} was still busy outside a step.",
                    "Put long work and waits for shared locks in a step, and use ctx.sleep() for long delays.",
                )

    def has_work_outside_steps(self) -> bool:
        """Return whether a task other than the caller is busy outside a step, and not just queued for a lock."""
        others = self.find_needed() - {*tasks.find_owners(self._calls.sequence), *self.steps.values()}
        return any(event_loop.find_primitive(task) is None for task in others)

    def find_needed(self, *, with_timeouts: bool = True) -> set[Task]:
        """Return the busy tasks, other than those in the background."""
        return {task for task in self._find_busy(with_timeouts) if tasks.is_needed(self._root, task)}

    def _find_busy(self, with_timeouts: bool = True, contexts: Sequence[Context] = ()) -> set[Task]:
        """Return the tasks that may continue without being unblocked."""
        blocked = {task for call in self.blocked_calls for task in call.owners[:1]}
        callers = {task for call in self.blocked_calls for task in call.owners}
        own = tasks.find_all(self._root)
        # Synchronous code that is blocked holds the thread that other tasks may be queued for.
        if self._blocked_in_threads or any(map(tasks.is_in_job_thread, callers)):
            blocked.update(filter(tasks.is_in_job_thread, own))
        timed = tasks.find_timed(self._root) - callers - blocked if with_timeouts else set()
        return timed | find_busy(self._calls, own - blocked, blocked, contexts)


def release(counts: Counter[str], names: Iterable[str]) -> None:
    """Decrement counts, and remove those that reach zero."""
    for name in names:
        counts[name] -= 1
        if counts[name] <= 0:
            del counts[name]
