"""Run the concurrent tasks of a job so that every run observes the same outcomes in the same order.

A resumed job runs its function from the start, and its recorded steps return at once. Tasks that raced in the first
run would then finish in another order, and the job could take another branch. A task therefore does not get the
outcome of a step or a wait directly. It is held in a ``BlockedCall``. The coordinator unblocks one call at a time, in
the order of the step history, and lets the job's code react before it unblocks the next. The coordinator also ends
the job's waits, and suspends the job once no task can continue.

For example, where ``fetch()`` is a step that sleeps and returns its first argument::

    async def compare(ctx):
        arrived = []

        async def collect(name, seconds):
            arrived.append(await fetch(name, seconds))

        await asyncio.gather(collect("slow", 0.2), collect("fast", 0))
        await ctx.wait_signal("go")
        return arrived

1. In the first run, "fast" finishes first, so its record precedes that of "slow". The job then parks.
2. After the signal, the task for "slow" is the first to reach its step. Its result is recorded, but the history's
   ``position`` has not reached that record, so the call stays in the queue.
3. The task for "fast" reaches the earlier record. The coordinator unblocks it and lets it append its result.
4. Only then does it unblock "slow". The job returns ``["fast", "slow"]``, as it would have without parking.

A job with a single task has nothing to order, so its calls are never blocked (see ``is_alone()``). Otherwise the
coordinator has a task of its own, ``_serve()``, which repeats ``_advance()``. Start reading there. ``activity`` tells
it what the job's tasks are doing, ``polling`` finds the next wait to end, and ``timeouts`` orders asyncio's timeouts.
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
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from django_belay.engine.caller.blocks import block
from django_belay.engine.durable import tasks
from django_belay.engine.durable.calls.matching import called_from_task
from django_belay.engine.durable.concurrency.activity import TASK_DELAY_S, BlockedCall, JobActivity, release
from django_belay.engine.durable.concurrency.blocking import SharedThread, call_sync
from django_belay.engine.durable.concurrency.polling import POLL_S, Poller
from django_belay.engine.durable.concurrency.timeouts import Timeouts
from django_belay.engine.durable.suspension import Wait, prepare_to_park
from django_belay.exceptions import ConfigurationError, LeaseLost, Park, Snooze
from django_belay.records.reserved import FAILED, TIMED_OUT
from django_belay.records.step_history import without_try

if TYPE_CHECKING:
    from django_belay.engine.durable.durable_run import DurableRun


#: How often to look again at a task that is doing something other than a durable call.
TICK_S = 0.005

TIMEOUT_REFUSED = (
    "An asyncio timeout, such as asyncio.wait_for() or an AnyIO deadline, cannot fire while the job is suspended. "
    "Use the wait's own timeout argument, or race the wait against ctx.sleep() with ctx.first()."
)
#: A position in the queue that precedes every record.
_FRONT = -1


class _Queued(NamedTuple):
    """A call that has an outcome. Calls are unblocked by position in the history, and then in order of arrival."""

    position: int
    arrival: int
    call: BlockedCall


class Coordinator:
    """The blocked calls of one run in one event loop. Methods named ``*_in_thread`` are for other threads."""

    def __init__(self, job_run: DurableRun, loop: asyncio.AbstractEventLoop) -> None:
        self._job_run = job_run
        self._calls = job_run.calls
        self._loop = loop
        self._thread = SharedThread()
        self.activity = JobActivity(job_run.calls, loop)

        # A blocked call is in the queue, which is a heap, if it has an outcome. Until then it is waiting.
        self._queue: list[_Queued] = []
        self._arrivals = itertools.count()
        self._waiting: dict[BlockedCall, None] = {}
        self._poller = self._new_poller()
        # The records that calls in progress are going to observe. The history's position does not pass them.
        self._open_records: Counter[str] = Counter()
        # The engine calls, such as the creation of a wait, during which nothing is unblocked. See in_order().
        self._short_calls: set[object] = set()
        self._short_call_lock = asyncio.Lock()
        # The steps around the wait that ended last, and the monotonic time until which they hold up other waits.
        self._finishing_steps: tuple[str, ...] = ()
        self._finishing_until = 0.0

        # Whether the tasks are to be unwound as soon as no step is running, and the interrupt that last did so.
        self._is_stopping = False
        self._stopped_by: BaseException | None = None
        self._has_ended = False

        self._task: asyncio.Task[Any] | None = None  # Runs _serve().
        self._changed = asyncio.Event()  # Wakes _serve().
        self._timeouts = Timeouts(self._calls, self.activity, self._changed.set)

    # The calls that the job's tasks and threads make.

    def is_alone(self) -> bool:
        """Return whether the caller is the job's only task, so that there is nothing to order or wait for."""
        root = self._job_run.root
        return not root.live_tasks and root.owner is asyncio.current_task()

    async def call[T](self, function: Callable[[], T], *, in_job_thread: bool = False) -> T:
        """Call engine code that may block on storage."""
        caller = call_sync if in_job_thread else self._job_run.caller
        with called_from_task.set(True):
            if caller is call_sync and self._job_run.root.live_tasks:
                # Another task's synchronous code may be blocked in the job's thread until this call returns.
                return await self._thread.call(function)
            return await caller(function)

    @asynccontextmanager
    async def in_order(self) -> AsyncIterator[None]:
        """Hold back all outcomes and other short calls, so that the block seems to take no time."""
        token = object()
        self._short_calls.add(token)
        try:
            async with self._short_call_lock:
                yield
        finally:
            self._short_calls.discard(token)
            self._note_progress()

    async def run_step[T](self, name: str, body: Callable[[], Awaitable[T]]) -> T:
        """Await ``body``, which runs or replays a step, and return or raise once the job may observe that."""
        if self._has_ended:
            raise LeaseLost
        if self.activity.reactions:
            self.activity.forget_finished()
        record = self._get_record_name(name)
        with self._open_step(name, record, asyncio.current_task()):
            if self._must_await_replay(name, record):
                await self._wait_to_observe(None, name)
            try:
                value = await body()
            except (Park, Snooze) as request:
                await self.suspend(request, name)
            except Exception as error:
                self._job_run.run.note_engine_error(error)
                await self._wait_to_observe(self._if_recorded(record), name)
                raise
            await self._wait_to_observe(record, name)
            return value

    def run_step_in_thread[T](self, name: str, body: Callable[[], T]) -> T:
        """Like ``run_step()``, for synchronous code that one of the job's tasks has called."""
        record = self._get_record_name(name)
        with self._open_step(name, record, None):
            if self._must_await_replay(name, record):
                self._block_thread(self._new_call(Future(), None, name))
            try:
                value = body()
            except Exception:
                self._block_thread(self._new_call(Future(), self._if_recorded(record), name))
                raise
            self._block_thread(self._new_call(Future(), record, name))
            return value

    def _get_record_name(self, step: str) -> str:
        """Return the name of the record that has a step's outcome, or that will have it if the step succeeds."""
        failure = FAILED + step
        return failure if failure in self._calls.history.steps else without_try(step)

    def _if_recorded(self, record: str) -> str | None:
        """Return the name if the record exists. A new failure, for one, is recorded only after it is handled."""
        return record if record in self._calls.history.steps else None

    def _must_await_replay(self, step: str, record: str) -> bool:
        """Return whether a new step must let the replay finish first, because that may cancel it.

        A step can lack a record because it lost a race in an earlier run. It must then not start again.
        """
        steps = self._calls.steps
        history = self._calls.history
        if record in history.steps or history.is_replayed:
            return False
        if steps.is_read_only:
            steps.skip(step)  # The step's function does not run, so it cannot reach its own records.
            return True
        # If the step's function has made records, the replay cannot finish without it.
        return not history.nested_in(step)

    @block
    def _open_step(self, name: str, record: str, task: asyncio.Task[Any] | None) -> Generator[None]:
        """Track a step until the job has observed its outcome. ``task`` is ``None`` in a thread."""
        self.activity.steps[name] = task
        self._open_records[record] += 1
        if task is None:
            self._calls.steps.has_tasks = True  # The step may finish before the event loop runs.
            self._call_soon(self._start, self._list_creators())
        elif not self.is_alone():
            self._start(self._list_creators())
        try:
            yield
        finally:
            self.activity.steps.pop(name, None)
            release(self._open_records, [record])
            if task is not None:
                self._note_progress()
            else:
                self._note_suspension_in_thread()
                self._call_soon(self._note_progress)

    def _list_creators(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that created the calling task, innermost first."""
        return tasks.find_owners(self._calls.sequence)[1:]

    def _note_suspension_in_thread(self) -> None:
        """Stop all tasks if a subtask's thread has suspended the job. ``gather()`` must not return that."""
        is_subtask = bool(self._list_creators())
        stop = self._calls.stop
        is_new_suspension = isinstance(stop, Park | Snooze) and stop is not self._stopped_by
        if is_subtask and is_new_suspension:
            self._is_stopping = True

    async def _wait_to_observe(self, record: str | None, step: str) -> None:
        """Block until the history reaches a record or, without one, until it has been replayed."""
        if not self.is_alone():
            await self._block_task(self._new_call(self._loop.create_future(), record, step))

    async def add_wait(self, wait: Wait[object]) -> None:
        """Block the calling task until a wait has ended and the job may observe that."""
        call = self._new_call(self._loop.create_future())
        self._set_waits(call, [wait])
        await self._block_task(call)

    def wait_in_thread(self, create: Callable[[], Sequence[Wait[object]]]) -> Wait[object]:
        """Like ``add_wait()``, for the first of several waits to end. Return that wait."""
        call = self._new_call(Future())
        self._short_calls.add(call)  # Like in_order(). It lasts until the event loop runs _add().
        try:
            self._set_waits(call, create())
            self._block_thread(call)
        finally:
            self._short_calls.discard(call)
            self._call_soon(self._note_progress)
        assert call.ended_wait is not None
        return call.ended_wait

    async def suspend(self, request: Park | Snooze, *step: str) -> NoReturn:
        """Stop the whole job, whatever its other tasks wait for, once its running steps have finished."""
        self._calls.request_stop(request)
        try:
            is_unwinding = self._job_run.has_returned or self._stopped_by is self._calls.stop
            if not self.is_alone() and not is_unwinding:
                self._is_stopping = True
                # The call has no outcome to queue for. It ends when _stop() unwinds the tasks.
                await self._block_task(
                    self._new_call(self._loop.create_future(), None, *step), is_queued=False
                )
            self._calls.check_stop()
            raise request
        finally:
            del request  # Its traceback refers to this frame.

    def refuse_timeouts(self, waits: Sequence[Wait[object]]) -> None:
        """Fail the job instead of suspending it if the caller, its only task, has set an asyncio timeout."""
        root = self._job_run.root
        if any(wait.name for wait in waits) and root.owner in tasks.find_timed(root):
            raise self._calls.replace_stop(ConfigurationError(TIMEOUT_REFUSED)) from None

    # Blocking and unblocking.

    def _new_call(self, future: Any, record: str | None = None, *step: str) -> BlockedCall:
        sequence = self._calls.sequence
        owners = tasks.find_owners(sequence)
        return BlockedCall(future, owners, parents=(*sequence.parents, *step), record=record)

    def _set_waits(self, call: BlockedCall, waits: Sequence[Wait[object]]) -> None:
        for wait in waits:
            wait.is_contested = True
        if waits[0].is_recorded:
            call.record = waits[0].name
            call.ended_wait = waits[0]
        else:
            call.waits = waits

    async def _block_task(self, call: BlockedCall, *, is_queued: bool = True) -> None:
        assert isinstance(call.future, asyncio.Future)
        if self._has_ended:
            raise LeaseLost
        tasks.watch(self._job_run.root, call.owners[0])
        self._add(call, is_queued)
        try:
            await call.future
        finally:
            self._remove(call)
            del call  # The traceback of its exception refers to this frame.

    def _block_thread(self, call: BlockedCall) -> None:
        """Block the calling thread. Meanwhile it makes the storage calls that other tasks need it for."""
        assert isinstance(call.future, Future)
        if self._has_ended or not self._call_soon(self._add, call):
            raise LeaseLost
        call.future.add_done_callback(self._thread.notify)
        deadline = monotonic() + TASK_DELAY_S
        try:
            while not self._thread.serve_until(call.future, POLL_S):
                self._job_run.run.check()
                # The job's code may block the event loop until this thread has finished. If the loop has not
                # even added the call in time, a call that already has its outcome continues out of order.
                has_outcome = not call.waits
                is_added = call in self.activity.blocked_calls
                if has_outcome and not is_added and monotonic() > deadline:
                    return
                if self._loop.is_closed():
                    raise LeaseLost
            call.future.result()
        finally:
            self._call_soon(self._remove, call)
            del call  # The traceback of its exception refers to this frame.

    def _call_soon(self, function: Callable[..., object], *args: object) -> bool:
        """Schedule a call in the event loop from any thread. Return false if the loop is closed."""
        with suppress(RuntimeError):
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

    def _enqueue(self, call: BlockedCall, position: int | None = None) -> None:
        """Queue a call that has an outcome. By default it gets its record's position, or else the last."""
        self._waiting.pop(call, None)
        if call.record is not None:
            self._open_records[call.record] += 1
        if position is None:
            position = self._calls.history.get_position(call.record)
        heapq.heappush(self._queue, _Queued(position, next(self._arrivals), call))

    def _unblock(self, call: BlockedCall) -> None:
        """Let a task or thread observe its outcome."""
        history = self._calls.history
        record = history.steps.get(call.record or "")
        if record is not None and history.get_position(record.name) == history.position:
            history.position += 1
        self.activity.expect_reaction(call, record)
        if not call.future.done():
            call.future.set_result(None)
        self._remove(call)

    def _fail(self, call: BlockedCall, error: BaseException) -> None:
        """Raise an exception in a blocked task or thread."""
        self._remove(call)
        if isinstance(error, asyncio.CancelledError) and not call.is_thread:
            call.future.cancel()
        elif not call.future.done():
            call.future.set_exception(error)

    def _remove(self, call: BlockedCall) -> None:
        """Forget a call. If it is in the queue, ``_advance()`` drops it when it comes to the front."""
        if call not in self.activity.blocked_calls:
            return
        self.activity.remove(call)
        if call.record:
            release(self._open_records, [call.record])
        self._waiting.pop(call, None)
        self._note_progress()

    def _note_progress(self) -> None:
        self.activity.progressed_at = monotonic()
        self._changed.set()
        if self._is_stopping and not self.activity.has_running_step():
            self._stop()

    # The coordinator's own task.

    def _start(self, creators: Sequence[asyncio.Task[Any]]) -> None:
        """Start or wake ``_serve()``. ``creators`` are the tasks that created the calling task."""
        self._calls.steps.has_tasks = True
        self._timeouts.creators.update(creators)
        self._changed.set()
        if self._task is not None:
            return
        self._timeouts.watch()
        # A thread's variables would make sync_to_async() use an executor that is no longer served.
        main_task = self._job_run.root.owner
        variables = self._job_run.variables
        is_main_loop = isinstance(main_task, asyncio.Task) and main_task.get_loop() is self._loop
        context = variables.copy() if variables and is_main_loop else copy_context()
        # Bypass the task factory, because this is not one of the job's own tasks.
        self._task = asyncio.Task(self._serve(), loop=self._loop, context=context)

    async def _serve(self) -> None:
        """Act for the blocked calls. While there are only running steps, keep watching for timeouts."""
        try:
            while self.activity.blocked_calls or self._has_open_steps():
                await tasks.let_run(self._job_run.root, self._timeouts.watch_due)
                self._changed.clear()
                self._timeouts.watch()
                if self.activity.blocked_calls:
                    delay_s = await self._advance()
                else:
                    delay_s = POLL_S if self._has_open_steps() else 0
                if delay_s:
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

    def _has_open_steps(self) -> bool:
        return bool(self.activity.steps) and not self._has_ended

    async def _advance(self) -> float:
        """Take the next action, and return how long to wait for a change before the one after it."""
        history = self._calls.history
        if self._short_calls:
            return POLL_S
        history.advance(self._open_records)
        while self._queue and self._queue[0].call not in self.activity.blocked_calls:
            heapq.heappop(self._queue)

        # 1. Let the job's code handle the previous outcome. It may cancel the calls that are still blocked.
        if self.activity.is_reacting(history.get_next_step()):
            return self._get_tick()

        # 2. End a wait. That adds an outcome to the history, so the recorded ones must all have been observed.
        has_outcome = bool(self._queue) and self._queue[0].position <= history.position
        is_over = bool(self._calls.stop) or self._job_run.has_returned
        may_end_waits = history.is_replayed and not is_over
        waits = self._list_waits_to_poll(has_outcome) if may_end_waits else {}
        if self._poller.has_work(waits):
            has_ended_wait = await self._end_wait(waits, self._poller)
            if has_ended_wait or not has_outcome:
                return 0

        # 3. Let the job observe the next outcome.
        if has_outcome:
            self._unblock(heapq.heappop(self._queue).call)
            return 0

        # 4. No call can be unblocked. Either the next record has no call yet, or there are no more records.
        if not history.is_replayed:
            return await self._handle_unreached()
        return await self._park_if_idle(may_end_waits, len(waits))

    def _list_waits_to_poll(self, has_outcome: bool) -> dict[Wait[object], BlockedCall]:
        """Return the unfinished waits with their calls, unless something else must happen first."""
        is_poll_due = not self._poller.delay_s
        if has_outcome and not is_poll_due:
            return {}
        # A step whose wait has just ended, such as an approval, is about to win any race with these waits.
        if monotonic() < self._finishing_until and any(map(self.activity.is_running, self._finishing_steps)):
            return {}
        return {wait: call for call in self._waiting for wait in call.waits}

    def _get_tick(self) -> float:
        """Return when to look at busy tasks again. The interval doubles while the job makes no progress."""
        backoff_s = TICK_S + monotonic() - self.activity.progressed_at
        return min(backoff_s, self._poller.delay_s or POLL_S)

    def _new_poller(self) -> Poller:
        return Poller(self._job_run.run, self._job_run.services, self._calls.steps)

    async def _end_wait(
        self, waits: dict[Wait[object], BlockedCall], poller: Poller, *, is_next: bool = False
    ) -> bool:
        """End the first wait that can end, and return whether one has ended or raised.

        ``is_next`` puts its call at the front of the queue.
        """
        history = self._calls.history

        def has_unobserved() -> bool:
            return not is_next and any(name in self._open_records for name in history.list_upcoming())

        wait, error = await self.call(partial(poller.end_next, waits, has_unobserved))
        if wait is None:
            return False
        call = waits[wait]
        if call not in self._waiting:  # Its task was cancelled during the poll.
            return True
        if isinstance(error, Park | Snooze):
            self._calls.request_stop(error)
        elif error is not None:
            self._fail(call, error)
        else:
            call.ended_wait = wait
            call.record = self._if_recorded(wait.name)
            self._finishing_steps = call.parents
            self._finishing_until = monotonic() + POLL_S
            # An exclusive wait has consumed something, such as a message. No other outcome may cancel it now.
            goes_first = is_next or wait.is_exclusive
            self._enqueue(call, _FRONT if goes_first else None)
        return True

    # A replay that has not reached its next record.

    async def _handle_unreached(self) -> float:
        """Wait for the job to reach the next record. If it cannot, make progress without that record."""
        history = self._calls.history
        record = history.list_upcoming(1)[0]
        is_open = record in self._open_records
        is_timeout = record.startswith(TIMED_OUT)
        is_cancelling = self._calls.cleanup.is_at_cancellation()

        # First, wait for whatever may still reach the record. An open record's call is normally about to queue.
        # But a step that was cancelled waits for the cause, which has no record if it was the job's own
        # cancellation.
        may_await_cause = record.startswith(FAILED) and (is_cancelling or record not in history.placed)
        if is_open and not may_await_cause:
            return POLL_S
        if is_timeout and self._timeouts.replay(record):
            return self._get_tick()
        if not is_open and self.activity.may_continue(has_timeout=self._has_timeout()):
            return self._get_tick()

        # An outcome that has no record may lead to this one: a sleep or a failed ctx.step() in an older history.
        if await self._end_implied_wait():
            return 0
        unrecorded = [entry for entry in self._queue if self._may_overtake_replay(entry.call)]
        if unrecorded and (is_cancelling or not is_open):
            self._unblock(min(unrecorded).call)
            return 0
        if is_open:
            return POLL_S

        # Nothing leads to the record, so pass over it.
        history.position += 1
        if is_timeout:
            history.used.add(record)
        return 0

    async def _end_implied_wait(self) -> bool:
        """End a wait whose end the history shows only through later records, and return whether there was one."""
        if self._calls.stop:
            return False
        implied = {wait: call for call in self._waiting for wait in call.waits if wait.is_implied}
        if not implied:
            return False
        # A contested wait would record its end now, behind the records that followed from it.
        for wait in implied:
            wait.is_contested = False
        try:
            return await self._end_wait(implied, self._new_poller(), is_next=True)
        finally:
            for wait in implied:
                wait.is_contested = True

    def _may_overtake_replay(self, call: BlockedCall) -> bool:
        """Return whether a queued call has no record, or has a new one and holds a thread."""
        if call not in self.activity.blocked_calls:
            return False
        if call.record is None:
            return True
        return call.is_thread and not self._calls.history.is_loaded(call.record)

    # Suspending and ending the run.

    async def _park_if_idle(self, may_end_waits: bool, polled_waits: int) -> float:
        """Park the job unless one of its tasks can still continue. Return a delay, like ``_advance()``."""
        # A task that needs the job's thread cannot continue while a synchronous wait holds that thread.
        is_starving = self.activity.is_starving()
        must_stay = bool(self._queue) or self._job_run.has_returned
        if must_stay or (self.activity.has_running_step() and not is_starving):
            if may_end_waits and self._waiting:
                return max(self._poller.delay_s, TICK_S)
            return POLL_S

        # Polling a few waits again costs less than proving that many tasks are blocked.
        has_few_waits = 0 < 2 * polled_waits < len(self._job_run.root.live_tasks)
        if has_few_waits and self._poller.has_progressed:
            self._poller.reset()
            return 0
        if not is_starving and self.activity.is_busy():
            return self._get_tick()
        await self._park()
        return 0

    def _has_timeout(self) -> bool:
        """Return whether an asyncio timeout is pending around a wait. A step's backoff does not count."""
        calls = [call for call in self._waiting if any(wait.name for wait in call.waits)]
        owners = {task for call in calls for task in call.owners}
        return bool(owners) and not owners.isdisjoint(tasks.find_timed(self._job_run.root))

    async def _park(self) -> None:
        """Suspend the job on all its waits, unless one of them turns out to be able to end."""
        calls = self._calls
        waits = [wait for call in self._waiting for wait in call.waits]
        if calls.stop is None and self._has_timeout():
            # Its timer would start again in each run, and has no identity that a later run could match.
            calls.replace_stop(ConfigurationError(TIMEOUT_REFUSED))
        stop = calls.stop
        if stop is None:
            if not await self._prepare_to_park(waits):
                return
            stop = calls.replace_stop(self._job_run.park_on(waits))
        if self.activity.has_running_step():
            # The step needs a thread that a wait holds. Free the threads, and stop once it has finished.
            self._is_stopping = True
            in_threads = [call for call in self.activity.blocked_calls if call.is_thread]
            for call in in_threads:
                self._fail(call, stop)
        else:
            self._stop()

    async def _prepare_to_park(self, waits: Sequence[Wait[object]]) -> bool:
        """Record what the next run needs, and wait in place if the job may. Return whether it must still park."""

        def prepare() -> bool:
            self._calls.deferred.record_caught()
            with self._job_run.run.engine():
                return prepare_to_park(waits)

        self._calls.deferred.mark_caught_before_parking()
        can_park = await self.call(prepare)
        if not can_park:
            self._poller.reset()
            return False
        if self._changed.is_set() or not waits:  # A task may have continued during the storage calls.
            return False
        if self.activity.has_running_step():
            return True
        has_woken = await self._job_run.in_place.wait_async(waits, self._changed)
        if has_woken:
            self._poller.reset()
        return not has_woken

    def _stop(self) -> None:
        """Unwind the job's tasks with the interrupt in ``calls.stop``.

        Subtasks are cancelled instead of receiving it, because ``gather()`` could return an exception as a value.
        """
        root = self._job_run.root.owner
        stop = self._calls.stop
        assert stop is not None
        self._is_stopping = False
        self._stopped_by = stop
        for task in tasks.list_tasks(self._job_run.root, self._loop):
            # Keep asyncio from logging the interrupt as an exception that nothing has handled.
            task.add_done_callback(lambda task: task.cancelled() or task.exception())

        has_root_task = isinstance(root, asyncio.Task)
        has_reached_root = False
        for call in list(self.activity.blocked_calls):
            is_root = call.owners[:1] == [root]
            has_reached_root |= is_root
            if is_root or call.is_thread or not has_root_task:
                self._fail(call, stop)
            else:
                self._fail(call, asyncio.CancelledError())
        if isinstance(root, asyncio.Task) and root.get_loop() is self._loop and not has_reached_root:
            root.cancel()

    async def wait_for_steps(self, prefixes: tuple[str, ...] = ("",)) -> None:
        """After a failure, let the running steps with these prefixes finish, unless none does for a while."""
        await asyncio.sleep(0)  # Let tasks start that were created together with the one that failed.
        self._note_progress()
        while self.activity.has_unfinished_step(prefixes) and not self.activity.is_overdue():
            await asyncio.sleep(TICK_S)

    async def cancel_other_tasks(self) -> None:
        """Cancel the tasks that take part in the step history, and let them unwind as ``asyncio.run()`` does."""
        known = {*tasks.list_tasks(self._job_run.root, self._loop), *self.activity.steps.values()}
        others = [task for task in known - {asyncio.current_task()} if task is not None]
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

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
