"""Tell whether the concurrent tasks of a job can continue, or are blocked until the coordinator acts."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import datetime
from time import monotonic
from typing import Any

from django_belay._compat.event_loop import Activity, get_activity, get_awaited
from django_belay.contract.job import Job, Step
from django_belay.engine.durable.calls.frames import Frame
from django_belay.engine.durable.concurrency import tasks
from django_belay.engine.durable.waits.base import Wait
from django_belay.engine.telemetry import job_log_fields, worker_log

Task = asyncio.Task[Any]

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
class Turn:
    """A task or thread that is blocked until it may observe an outcome.

    Attributes:
        owners: The calling task, followed by the tasks that created it.
        parents: The steps that cannot finish in the meantime.
        record: The name of the outcome's record, if it has one.
        waits: The waits of which one must end first.
    """

    future: asyncio.Future[Any] | Future[Any]
    owners: list[Task]
    parents: tuple[str, ...]
    record: str | None = None
    waits: Sequence[Wait[object]] = ()
    value: Wait[object] | None = None
    since: float = field(default_factory=monotonic)

    @property
    def is_thread(self) -> bool:
        return isinstance(self.future, Future)


@dataclass(slots=True)
class Reaction:
    """A task that has had a turn and has not made another durable call. It was waiting for ``awaited``."""

    task: Task
    awaited: object
    recorded_at: datetime | None
    since: float = field(default_factory=monotonic)


class JobActivity:
    """What the tasks of one run are doing in one event loop.

    Attributes:
        turns: The blocked tasks and threads.
        steps: The task of each open step, or ``None`` if the step is in a thread.
        progressed_at: The monotonic time at which a durable call last started or ended.
        reactions: The tasks that may still be handling their last outcomes.
        replay_timeout_s: How long to wait for a task during a replay. It becomes 0 after the first timeout.
    """

    def __init__(self, job: Job, root: Frame, loop: asyncio.AbstractEventLoop) -> None:
        self._job, self._root, self._loop = job, root, loop
        self.turns: dict[Turn, None] = {}
        self.steps: dict[str, Task | None] = {}
        self.progressed_at = monotonic()
        self.replay_timeout_s = TASK_DELAY_S
        self._thread_turns: set[Turn] = set()
        self._blocked_steps: Counter[str] = Counter()
        self._waited_s: dict[str, float] = {}
        self.reactions: list[Reaction] = []

    def add(self, turn: Turn) -> None:
        self.turns[turn] = None
        self._blocked_steps.update(turn.parents)
        self.reactions = [reaction for reaction in self.reactions if reaction.task not in turn.owners[:1]]
        if turn.is_thread:
            self._thread_turns.add(turn)

    def remove(self, turn: Turn) -> None:
        del self.turns[turn]
        turn.owners = []  # A cancelled task's traceback refers to the turn.
        self._thread_turns.discard(turn)
        release(self._blocked_steps, turn.parents)
        for step in turn.parents:
            self._waited_s[step] = self._waited_s.get(step, 0) + monotonic() - turn.since

    def get_waited_s(self, step: str) -> float:
        """Return the total duration of the turns that have blocked a step. Any thread may call this."""
        current = (monotonic() - turn.since for turn in list(self.turns) if step in turn.parents)
        return self._waited_s.get(step, 0) + max(current, default=0)

    def expect_reaction(self, turn: Turn, record: Step | None) -> None:
        for task in turn.owners[:1]:
            self.reactions.append(Reaction(task, get_awaited(task), record.inserted_at if record else None))
        del self.reactions[:-MAX_REACTIONS]

    def is_reacting(self, next_record: Step | None) -> bool:
        """Return whether a task needs time to handle its last outcome before the job observes another."""
        while self.reactions:
            reaction = self.reactions[0]
            if monotonic() < reaction.since + self._get_reaction_time(reaction, next_record):
                return True
            del self.reactions[0]
        return False

    def _get_reaction_time(self, reaction: Reaction, next_record: Step | None) -> float:
        task = reaction.task
        if task.done() or (activity := get_activity(task)) == "blocked" or task in self.steps.values():
            return 0
        is_in_thread = activity != "busy"
        if activity == "sync" and self._thread_turns and get_awaited(task) is not reaction.awaited:
            return 0  # The task's next call may be queued behind a thread that waits for its turn.
        gap_s = 0.0
        if next_record and next_record.inserted_at and reaction.recorded_at:
            # A replay allows as much time as passed between the two outcomes when they were recorded.
            gap_s = min(
                (next_record.inserted_at - reaction.recorded_at).total_seconds(), self.replay_timeout_s
            )
        return max(gap_s, REACTION_S if is_in_thread else 0)

    def may_continue(self, *, has_timeout: bool) -> bool:
        """Return whether a replay should wait for the tasks to reach the next record."""
        is_working = self.has_running_step() and not self._thread_turns  # Otherwise it may need the thread.
        if not (has_timeout or is_working or self._find_busy()):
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
        return any(map(self.is_running, list(self.steps))) and not (
            self.is_overdue() and not self._find_busy()
        )

    def has_unfinished_step(self, prefixes: tuple[str, ...]) -> bool:
        """Return whether a step with one of these prefixes is running, or is blocked only until a turn."""
        queued = [name for turn in self.turns if turn.value or not turn.waits for name in turn.parents[:-1]]
        running = filter(self.is_running, list(self.steps))
        return any(name.startswith(prefixes) for name in (*queued, *running))

    def is_starving(self) -> bool:
        """Return whether a wait in synchronous code holds the job's thread while another task needs it."""
        is_held = any(turn.waits for turn in self._thread_turns)
        return is_held and list(self._list_activities().values()).count("sync") > 1

    def is_busy(self) -> bool:
        """Return whether work outside steps keeps the job from suspending."""
        busy, idle_s = self._find_busy(), monotonic() - self.progressed_at
        awaited = [task for task in busy if task is self._root.owner or tasks.is_awaited(task)]
        if idle_s < (GRACE_S if awaited else BACKGROUND_GRACE_S):
            return bool(busy)
        if awaited:
            worker_log.warning(
                "Job %s is suspending although %s has been busy outside a step for %.0f s. It will start again "
                "when the job resumes. Put long work in a step, and use ctx.sleep() for long delays.",
                self._job.id,
                getattr(awaited[0].get_coro(), "__qualname__", "a task"),
                idle_s,
                extra=job_log_fields(self._job),
            )
        return False

    def _find_busy(self) -> list[Task]:
        """Return the tasks that can continue without a turn."""
        blocked = {task for turn in self.turns for task in turn.owners[:1]}
        callers = {task for turn in self.turns for task in turn.owners}
        activities = self._list_activities()
        # Synchronous code that is blocked holds the thread that other tasks may be queued for.
        is_held = self._thread_turns or "sync" in map(activities.get, callers)
        idle = ("blocked", "sync") if is_held else ("blocked",)
        return [task for task, activity in activities.items() if activity not in idle and task not in blocked]

    def _list_activities(self) -> dict[Task, Activity]:
        return {task: get_activity(task) for task in tasks.list_tasks(self._root, self._loop)}


def release(counts: Counter[str], names: Iterable[str]) -> None:
    """Decrement counts, and remove those that reach zero."""
    for name in names:
        counts[name] -= 1
        if counts[name] <= 0:
            del counts[name]
