"""Run the concurrent tasks of a job so that every run observes the same outcomes in the same order.

A task does not get the outcome of a step or a wait directly. It queues for a *call*. The coordinator gives one call
at a time, in the order of the step history, and lets the job's code react before it gives the next. A resumed job
therefore takes the same branches, even if its tasks race. The coordinator also ends the job's waits, and suspends the
job once no task can continue.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from django_belay.engine.durable.calls.blocks import block
from django_belay.engine.durable.calls.matching import called_from_task
from django_belay.engine.durable.concurrency import tasks
from django_belay.engine.durable.concurrency.activity import TASK_DELAY_S, BlockedCall, JobActivity, release
from django_belay.engine.durable.concurrency.blocking import SharedThread, call_sync
from django_belay.engine.durable.concurrency.polling import POLL_S, Poller
from django_belay.engine.durable.concurrency.timeouts import Timeouts
from django_belay.engine.durable.waits import in_place
from django_belay.engine.durable.waits.base import Wait, prepare_to_park
from django_belay.exceptions import ConfigurationError, LeaseLost, Park, Snooze
from django_belay.records.reserved import FAILED, TIMED_OUT

if TYPE_CHECKING:
    from django_belay.engine.durable.attempt import Attempt

T = TypeVar("T")

#: How often to look again at a task that is doing something other than a durable call.
TICK_S = 0.005

TIMEOUT_REFUSED = (
    "An asyncio timeout, such as asyncio.wait_for() or an AnyIO deadline, cannot fire while the job is suspended. "
    "Use the wait's own timeout argument, or race the wait against ctx.sleep() with ctx.first()."
)


class Coordinator:
    """The turns and waits of one run in one event loop. Methods named ``*_in_thread`` are for other threads."""

    def __init__(self, attempt: Attempt, loop: asyncio.AbstractEventLoop) -> None:
        self._attempt, self._calls, self._loop = attempt, attempt.calls, loop
        self._thread = SharedThread()
        self._order = asyncio.Lock()
        self._short_calls: set[object] = set()
        self.activity = JobActivity(attempt.calls, loop)
        # The records that open calls will observe.
        self._claims: Counter[str] = Counter()
        # The turns that have an outcome, by its position in the history, and those that have none yet.
        self._queue: list[tuple[int, int, BlockedCall]] = []
        self._waiting: dict[BlockedCall, None] = {}
        self._poller = self._new_poller()
        self._numbers = itertools.count()
        self._finishing: tuple[tuple[str, ...], float] = ((), 0.0)
        self._is_stopping = self._has_ended = False
        self._stopped_by: BaseException | None = None
        self._changed = asyncio.Event()
        self._timeouts = Timeouts(self._calls, self.activity, self._changed.set)
        self._task: asyncio.Task[Any] | None = None

    def is_alone(self) -> bool:
        """Return whether the caller is the job's only task, so that there is nothing to order or wait for."""
        root = self._attempt.root
        return not root.live_tasks and root.owner is asyncio.current_task()

    async def call(self, function: Callable[[], T], *, in_job_thread: bool = False) -> T:
        """Call engine code that may block on storage."""
        caller = call_sync if in_job_thread else self._attempt.caller
        token = called_from_task.set(True)
        try:
            if caller is call_sync and self._attempt.root.live_tasks:
                return await self._thread.call(function)
            return await caller(function)
        finally:
            called_from_task.reset(token)

    @asynccontextmanager
    async def in_order(self) -> AsyncIterator[None]:
        """Hold back all turns and other short calls, so that the block seems to take no time."""
        self._short_calls.add(token := object())
        try:
            async with self._order:
                yield
        finally:
            self._short_calls.discard(token)
            self._note_progress()

    async def run_step(self, name: str, body: Callable[[], Awaitable[T]]) -> T:
        """Await ``body``, which runs or replays a step, and then the step's call."""
        if self._has_ended:
            raise LeaseLost
        record = self._find_record(name)
        with self._open(name, record, asyncio.current_task()):
            if self._is_early(name, record):
                await self._take_turn(None, name)
            try:
                value = await body()
            except (Park, Snooze) as request:
                await self.suspend(request, name)
            except asyncio.CancelledError:
                self._timeouts.note_cancelled(name)
                raise
            except Exception:
                await self._take_turn(record if record in self._calls.history.steps else None, name)
                raise
            await self._take_turn(record, name)
            return value

    def run_step_in_thread(self, name: str, body: Callable[[], T]) -> T:
        record = self._find_record(name)
        with self._open(name, record, None):
            if self._is_early(name, record):
                self._block_thread(self._new_turn(Future(), None, name))
            try:
                value = body()
            except Exception:
                known = record if record in self._calls.history.steps else None
                self._block_thread(self._new_turn(Future(), known, name))
                raise
            self._block_thread(self._new_turn(Future(), record, name))
            return value

    def _find_record(self, name: str) -> str:
        return FAILED + name if FAILED + name in self._calls.history.steps else name

    def _is_early(self, name: str, record: str) -> bool:
        """Return whether a new step must let the replay finish first, because that may cancel it."""
        steps, history = self._calls.steps, self._calls.history
        if record in history.steps or history.is_replayed:
            return False
        if steps.is_read_only:  # The step's function does not run, so it cannot reach its own records.
            steps.skip(name)
        return steps.is_read_only or not history.nested_in(name)

    @block
    def _open(self, name: str, record: str, task: asyncio.Task[Any] | None) -> Generator[None, None, None]:
        self.activity.steps[name] = task
        self._claims[record] += 1
        if task is None:
            self._calls.steps.has_tasks = True  # The step may finish before the event loop runs.
            self._call_soon(self._start, tasks.find_owners(self._calls.sequence)[1:])
        elif not self.is_alone():
            self._start(tasks.find_owners(self._calls.sequence)[1:])
        try:
            yield
        finally:
            self.activity.steps.pop(name, None)
            release(self._claims, [record])
            if task is not None:
                self._note_progress()
            else:
                # The task that called this thread must not return a suspension from gather().
                is_subtask = len(tasks.find_owners(self._calls.sequence)) > 1
                stop = self._calls.stop
                self._is_stopping |= (
                    is_subtask and isinstance(stop, Park | Snooze) and stop is not self._stopped_by
                )
                self._call_soon(self._note_progress)

    async def _take_turn(self, record: str | None, step: str) -> None:
        if not self.is_alone():
            await self._block_task(self._new_turn(self._loop.create_future(), record, step))

    async def add_wait(self, wait: Wait[object]) -> None:
        """Block the calling task until a wait has ended and it is its call."""
        call = self._new_turn(self._loop.create_future())
        await self._block_task(self._set_waits(call, [wait]))

    def wait_in_thread(self, create: Callable[[], Sequence[Wait[object]]]) -> Wait[object]:
        """Block until the first of several waits has ended and it is its call, and return that wait."""
        self._short_calls.add(call := self._new_turn(Future()))
        try:
            self._block_thread(self._set_waits(call, create()))
        finally:
            self._short_calls.discard(call)
            self._call_soon(self._note_progress)
        assert call.value is not None
        return call.value

    async def suspend(self, request: Park | Snooze, *step: str) -> NoReturn:
        """Stop the whole job, whatever its other tasks wait for, once its running steps have finished."""
        self._calls.stop = self._calls.stop or request
        try:
            if not (self.is_alone() or self._attempt.has_returned or self._stopped_by is self._calls.stop):
                self._is_stopping = True
                await self._block_task(
                    self._new_turn(self._loop.create_future(), None, *step), is_queued=False
                )
            self._calls.check_stop()
            raise request
        finally:
            del request  # Its traceback refers to this frame.

    def _new_turn(self, future: Any, record: str | None = None, *step: str) -> BlockedCall:
        sequence = self._calls.sequence
        return BlockedCall(future, tasks.find_owners(sequence), (*sequence.parents, *step), record)

    def _set_waits(self, call: BlockedCall, waits: Sequence[Wait[object]]) -> BlockedCall:
        for wait in waits:
            wait.is_contested = True
        if waits[0].is_recorded:
            call.record, call.value = waits[0].name, waits[0]
        else:
            call.waits = waits
        return call

    async def _block_task(self, call: BlockedCall, *, is_queued: bool = True) -> None:
        assert isinstance(call.future, asyncio.Future)
        if self._has_ended:
            raise LeaseLost
        tasks.watch(self._attempt.root, call.owners[0])
        self._add(call, is_queued)
        try:
            await call.future
        finally:
            self._remove(call)
            del call  # The traceback of its exception refers to this frame.

    def _block_thread(self, call: BlockedCall) -> None:
        assert isinstance(call.future, Future)
        if self._has_ended or not self._call_soon(self._add, call):
            raise LeaseLost
        call.future.add_done_callback(self._thread.notify)
        deadline = monotonic() + TASK_DELAY_S
        try:
            while not self._thread.serve_until(call.future, POLL_S):
                self._attempt.run.check()
                # The job's code may block the event loop until this thread has finished.
                if not call.waits and call not in self.activity.blocked_calls and monotonic() > deadline:
                    return
                if self._loop.is_closed():
                    raise LeaseLost
            call.future.result()
        finally:
            self._call_soon(self._remove, call)
            del call

    def _call_soon(self, function: Callable[..., object], *args: object) -> bool:
        with suppress(RuntimeError):  # The loop is closed.
            return bool(self._loop.call_soon_threadsafe(function, *args))
        return False

    def _add(self, call: BlockedCall, is_queued: bool = True) -> None:
        self._short_calls.discard(call)
        self.activity.add(call)
        if call.waits:
            self._waiting[call] = None
        elif is_queued:
            self._enqueue(call)
        self._start(call.owners[1:])
        self._note_progress()

    def _start(self, creators: Sequence[asyncio.Task[Any]]) -> None:
        self._calls.steps.has_tasks = True
        self._timeouts.creators.update(creators)
        self._changed.set()
        if self._task is None:
            self._timeouts.watch()
            # A thread's variables would make sync_to_async() use an executor that is no longer served.
            owner, variables = self._attempt.root.owner, self._attempt.variables
            is_main_loop = isinstance(owner, asyncio.Task) and owner.get_loop() is self._loop
            context = variables.copy() if variables and is_main_loop else copy_context()
            # Bypass the task factory, because this is not one of the job's own tasks.
            self._task = asyncio.Task(self._serve(), loop=self._loop, context=context)

    def _enqueue(self, call: BlockedCall, position: int | None = None) -> None:
        self._waiting.pop(call, None)
        if call.record is not None:
            self._claims[call.record] += 1
        if position is None:
            position = self._calls.history.get_position(call.record)
        heapq.heappush(self._queue, (position, next(self._numbers), call))

    def _remove(self, call: BlockedCall) -> None:
        if call in self.activity.blocked_calls:
            self.activity.remove(call)
            release(self._claims, [call.record] if call.record else [])
            self._waiting.pop(call, None)
            self._note_progress()

    def _note_progress(self) -> None:
        self.activity.progressed_at = monotonic()
        self._changed.set()
        if self._is_stopping and not self.activity.has_running_step():
            self._stop()

    async def _serve(self) -> None:
        try:
            while self.activity.blocked_calls or (self.activity.steps and not self._has_ended):
                await tasks.let_run(self._attempt.root, self._timeouts.watch_due)
                self._changed.clear()
                self._timeouts.watch()
                idle_s = POLL_S if self.activity.steps and not self._has_ended else 0
                if delay_s := await self._advance() if self.activity.blocked_calls else idle_s:
                    self._timeouts.follow()
                    timer = self._loop.call_later(delay_s, self._changed.set)
                    await self._changed.wait()
                    timer.cancel()
        except BaseException as error:
            for call in list(self.activity.blocked_calls):
                self._fail(call, error)
        finally:
            self._task = None
            self._timeouts.clear()

    async def _advance(self) -> float:
        """Take the next action, and return how long to wait for a change before the one after it."""
        history = self._calls.history
        if self._short_calls:
            return POLL_S
        history.advance(self._claims)
        while self._queue and self._queue[0][2] not in self.activity.blocked_calls:
            heapq.heappop(self._queue)
        if self.activity.is_reacting(history.get_next_step()):
            return self._get_tick()
        has_outcome = bool(self._queue) and self._queue[0][0] <= history.position
        turns: dict[Wait[object], BlockedCall] = {}
        is_live = history.is_replayed and not (self._calls.stop or self._attempt.has_returned)
        if is_live and not (has_outcome and self._poller.delay_s) and not self._is_finishing():
            turns = {wait: call for call in self._waiting for wait in call.waits}
        if self._poller.has_work(turns) and (await self._end_wait(turns, self._poller) or not has_outcome):
            return 0
        if has_outcome:
            self._give(heapq.heappop(self._queue)[2])
            return 0
        if not history.is_replayed:
            return await self._handle_unreached()
        is_starving = self.activity.is_starving()
        if (
            self._queue
            or self._attempt.has_returned
            or (self.activity.has_running_step() and not is_starving)
        ):
            return max(self._poller.delay_s, TICK_S) if is_live and self._waiting else POLL_S
        if self._poller.has_progressed and 0 < 2 * len(turns) < len(self._attempt.root.live_tasks):
            self._poller.reset()  # Polling a few waits costs less than proving that many tasks are blocked.
            return 0
        if not is_starving and self.activity.is_busy():
            return self._get_tick()
        await self._park()
        return 0

    def _get_tick(self) -> float:
        """Return when to look at busy tasks again. The interval doubles while the job makes no progress."""
        return min(TICK_S + monotonic() - self.activity.progressed_at, self._poller.delay_s or POLL_S)

    def _give(self, call: BlockedCall) -> None:
        history = self._calls.history
        step = history.steps.get(call.record or "")
        if step is not None and history.get_position(step.name) == history.position:
            history.position += 1
        self.activity.expect_reaction(call, step)
        if not call.future.done():
            call.future.set_result(None)
        self._remove(call)

    def _fail(self, call: BlockedCall, error: BaseException) -> None:
        self._remove(call)
        if isinstance(error, asyncio.CancelledError) and not call.is_thread:
            call.future.cancel()
        elif not call.future.done():
            call.future.set_exception(error)

    async def _end_wait(
        self, turns: dict[Wait[object], BlockedCall], poller: Poller, *, is_next: bool = False
    ) -> bool:
        """End the first wait that can end, if any. ``is_next`` puts its call ahead of the queue."""
        history = self._calls.history

        def has_unobserved() -> bool:
            return not is_next and any(name in self._claims for name in history.list_upcoming())

        wait, error = await self.call(partial(poller.end_next, turns, has_unobserved))
        if wait is None or (call := turns[wait]) not in self._waiting:
            return wait is not None
        if isinstance(error, Park | Snooze):
            self._calls.stop = self._calls.stop or error
        elif error is not None:
            self._fail(call, error)
        else:
            call.value, call.record = wait, wait.name if wait.name in history.steps else None
            self._finishing = (call.parents, monotonic() + POLL_S)
            self._enqueue(call, -1 if is_next or wait.is_exclusive else None)
        return True

    def _is_finishing(self) -> bool:
        """Return whether a step whose wait has just ended, such as an approval, is about to win a race."""
        parents, deadline = self._finishing
        return monotonic() < deadline and any(map(self.activity.is_running, parents))

    async def _handle_unreached(self) -> float:
        """Wait for the job to reach the next record. If it cannot, make progress without that record."""
        history = self._calls.history
        name = history.list_upcoming(1)[0]
        is_claimed = name in self._claims
        # A step that was cancelled waits for the cause, which has no record if it was the job's own cancellation.
        is_cancelling = self._calls.cleanup.is_at_cancellation()
        if is_claimed and not (name.startswith(FAILED) and (is_cancelling or name not in history.placed)):
            return POLL_S
        if name.startswith(TIMED_OUT) and self._timeouts.replay(name):
            return self._get_tick()
        if not is_claimed and self.activity.may_continue(has_timeout=self._has_timeout()):
            return self._get_tick()
        # An outcome that has no record may lead to this one: a sleep in an older history, or a failed ctx.step().
        implied = {
            wait: call
            for call in self._waiting
            for wait in call.waits
            if wait.is_implied and not self._calls.stop
        }
        for wait in implied:
            wait.is_contested = False
        try:
            if implied and await self._end_wait(implied, self._new_poller(), is_next=True):
                return 0
        finally:
            for wait in implied:
                wait.is_contested = True
        new = [entry for entry in self._queue if self._is_new(entry[2])]
        if new and (is_cancelling or not is_claimed):
            self._give(min(new)[2])
        elif is_claimed:
            return POLL_S
        else:
            history.position += 1
            if name.startswith(TIMED_OUT):
                history.used.add(name)
        return 0

    def _is_new(self, call: BlockedCall) -> bool:
        """Return whether a call can go ahead of the replay: it has no record, or a new one and holds a thread."""
        is_new = call.record is None or (call.is_thread and not self._calls.history.is_loaded(call.record))
        return is_new and call in self.activity.blocked_calls

    def _new_poller(self) -> Poller:
        return Poller(self._attempt.run, self._attempt.services, self._calls.steps)

    def _has_timeout(self) -> bool:
        """Return whether an asyncio timeout is pending around a wait. A step's backoff does not count."""
        turns = [call for call in self._waiting if any(wait.name for wait in call.waits)]
        owners = {task for call in turns for task in call.owners}
        return bool(owners) and not owners.isdisjoint(tasks.find_timed(self._attempt.root))

    def refuse_timeouts(self, waits: Sequence[Wait[object]]) -> None:
        """Fail the job instead of suspending it if the caller, its only task, has set an asyncio timeout."""
        root = self._attempt.root
        if any(wait.name for wait in waits) and root.owner in tasks.find_timed(root):
            self._calls.stop = ConfigurationError(TIMEOUT_REFUSED)
            raise self._calls.stop from None

    async def _park(self) -> None:
        calls, waits = self._calls, [wait for call in self._waiting for wait in call.waits]

        def prepare() -> bool:
            calls.record_caught()
            with self._attempt.run.engine():
                return prepare_to_park(waits)

        if calls.stop is None and self._has_timeout():
            calls.stop = ConfigurationError(TIMEOUT_REFUSED)
        if calls.stop is None:
            calls.mark_caught_before_parking()
            if not await self.call(prepare):
                self._poller.reset()
                return
            if self._changed.is_set() or not waits:
                return
            if not self.activity.has_running_step() and await in_place.wait_async(
                self._attempt, waits, self._changed
            ):
                self._poller.reset()
                return
            calls.stop = self._attempt.park_on(waits)
        if self.activity.has_running_step():
            self._is_stopping = True
            for call in [call for call in self.activity.blocked_calls if call.is_thread]:
                self._fail(call, calls.stop)
        else:
            self._stop()

    def _stop(self) -> None:
        """Unwind the job's tasks. They are cancelled, because ``gather()`` could return an exception."""
        root, stop = self._attempt.root.owner, self._calls.stop
        assert stop is not None
        self._is_stopping, self._stopped_by = False, stop
        for task in tasks.list_tasks(self._attempt.root, self._loop):
            # Keep asyncio from logging the interrupt as an exception that nothing has handled.
            task.add_done_callback(lambda task: task.cancelled() or task.exception())
        must_cancel = isinstance(root, asyncio.Task) and root.get_loop() is self._loop
        for call in list(self.activity.blocked_calls):
            is_root = call.owners[:1] == [root]
            is_raised = is_root or call.is_thread or not isinstance(root, asyncio.Task)
            self._fail(call, stop if is_raised else asyncio.CancelledError())
            must_cancel &= not is_root
        if must_cancel and isinstance(root, asyncio.Task):
            root.cancel()

    async def wait_for_steps(self, prefixes: tuple[str, ...] = ("",)) -> None:
        """After a failure, let the running steps with these prefixes finish, unless none does for a while."""
        await asyncio.sleep(0)  # Let tasks start that were created together with the one that failed.
        self._note_progress()
        while self.activity.has_unfinished_step(prefixes) and not self.activity.is_overdue():
            await asyncio.sleep(TICK_S)

    async def end(self) -> None:
        """Cancel the remaining waits and steps, and wait for the steps and the storage calls to stop."""
        self._has_ended = True
        self._changed.set()
        for call in list(self.activity.blocked_calls):
            self._fail(call, LeaseLost() if call.is_thread else asyncio.CancelledError())
        for task in set(self.activity.steps.values()):
            if task is not None:
                task.cancel()
        while self._task is not None or any(self.activity.steps.values()):
            await asyncio.sleep(TICK_S if self._task is None else 0)
        self.activity.reactions.clear()  # The tracebacks of their tasks refer to this object.
