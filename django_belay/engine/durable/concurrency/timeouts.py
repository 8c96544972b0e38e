"""Give a timeout that expires beside durable calls a place among their outcomes, which later runs keep."""

import asyncio
from collections.abc import Callable
from weakref import WeakSet

from django_belay._compat.event_loop import (
    call_before,
    expire,
    get_awaited,
    index_timers,
    is_asyncio_timeout,
    list_due_timers,
)
from django_belay.engine.durable import tasks
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.concurrency.activity import JobActivity
from django_belay.engine.durable.concurrency.dependencies import Task, is_working
from django_belay.records.reserved import TIMED_OUT
from django_belay.records.step_history import Header


class Timeouts:
    """The timeouts of one run in one event loop. ``creators`` are the tasks whose subtasks have called steps."""

    def __init__(self, calls: Calls, activity: JobActivity, notify: Callable[[], None]) -> None:
        self._calls, self._activity, self._notify = calls, activity, notify
        self._seen: dict[int, asyncio.TimerHandle] = {}
        self._alarms: dict[int, asyncio.Handle] = {}
        self._wake = lambda _: notify()
        self.creators: WeakSet[Task] = WeakSet()

    def watch(self) -> None:
        """Set an alarm just ahead of each pending timeout."""
        loop = asyncio.get_running_loop()
        known, self._seen = self._seen, index_timers(loop)
        new = [self._seen[key] for key in self._seen.keys() - known.keys()]
        for key in self._alarms.keys() - self._seen.keys():
            self._alarms.pop(key).cancel()
        for timer, timeout in tasks.find_timeouts(self._calls.root, new).items():
            self._alarms[id(timer)] = call_before(timer, self._note, timer, timeout)

    def watch_due(self) -> None:
        """Set the alarms at once if a new timeout is already due, as after the event loop was blocked."""
        new = [timer for timer in list_due_timers(asyncio.get_running_loop()) if id(timer) not in self._seen]
        if tasks.find_timeouts(self._calls.root, new):
            self.watch()

    def follow(self) -> None:
        """Notify the coordinator when a creator continues, because it may then set a timeout."""
        for future in filter(None, map(get_awaited, self.creators)):
            future.remove_done_callback(self._wake)
            future.add_done_callback(self._wake)

    def clear(self) -> None:
        self._seen = {}
        while self._alarms:
            self._alarms.popitem()[1].cancel()

    def _note(self, timer: asyncio.TimerHandle, timeout: tasks.TimedTask) -> None:
        calls, history, sequence = self._calls, self._calls.history, timeout.sequence
        self._notify()
        if timer.cancelled() or calls.stop or not self._is_in_race(timeout):
            return
        while True:
            name = f"{TIMED_OUT}{sequence.path}#{sequence.count(TIMED_OUT)}"
            if name not in history.used:
                break
        history.used.add(name)
        if name not in history.steps:
            header = Header(parents=sequence.parents, observed=history.locate_outcome())
            calls.deferred.add(name, header, None, sequence=sequence)

    def _is_in_race(self, timeout: tasks.TimedTask) -> bool:
        """Return whether a task waits for an outcome, and not for its own step or work, or in the background."""
        task, sequence = timeout
        if sequence.parents and sequence.base.owner not in self.creators:
            return False
        steps = [name for name, owner in list(self._activity.steps.items()) if owner is task]
        if not set(steps) <= set(sequence.parents):
            return False
        if any(call.owners[:1] == [task] for call in self._activity.blocked_calls):
            return True
        is_needed = task in self.creators or tasks.is_needed(self._calls.root, task)
        return is_needed and not is_working(self._calls, task)

    def replay(self, name: str) -> bool:
        """Return whether a record is that of a pending timeout. Skip the delay if nothing else can happen."""
        timeouts, prefix = tasks.find_timeouts(self._calls.root), name.rpartition("#")[0]
        timers = [timer for timer, one in timeouts.items() if TIMED_OUT + one.sequence.path == prefix]
        if (
            len(timers) == 1
            and is_asyncio_timeout(timers[0])
            and not self._activity.find_needed(with_timeouts=False)
        ):
            self._calls.history.used.add(name)
            expire(timers[0])
            self._notify()
        return bool(timers)
