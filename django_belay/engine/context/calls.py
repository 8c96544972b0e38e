"""Give each durable call the same name, and the same outcome, in every run of a job."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Collection, Generator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from django_belay.contract.step_history import (
    FAILED,
    NESTED,
    PATCH,
    STARTED,
    Header,
    join_path,
    read_value,
    unwrap,
)
from django_belay.engine.context.blocks import block
from django_belay.engine.context.frames import Frame, current_frame, get_caller
from django_belay.engine.context.steps import RecordedValue, Steps, check_step_name
from django_belay.engine.context.tasks import find_frame, is_caller
from django_belay.engine.run import Run
from django_belay.exceptions import LeaseLost, Park, Snooze

#: Whether this thread is making a call for an asyncio task, which handles failures and suspension itself.
called_from_task: ContextVar[bool] = ContextVar("belay_called_from_task", default=False)

#: The note on a recorded failure that ends a job. Such a job is not retried.
RECORDED_FAILURE = (
    "The job made further durable calls after this step failed, so every retry would replay the failure. "
    "Fork the job from this step, or from the first step whose work those calls undid."
)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Failure:
    """A ``@step`` call that raised in ``frame``, while ``other_tasks`` were running."""

    error: BaseException
    header: Header
    value: Any
    frame: Frame
    other_tasks: Collection[object]

    def precedes(self, frame: Frame) -> bool:
        """Return whether the caller, in ``frame``, continues from the failure instead of running beside it."""
        if not is_caller(frame) and get_caller() in self.other_tasks:
            return False
        for outer in frame.chain():
            if outer in self.frame.chain():
                return True
            if not outer.is_task or outer.owner in self.other_tasks:
                break
        return False


class Calls:
    """The durable calls of one run.

    Attributes:
        uses_step_functions: Whether the run has called a ``@step`` function.
        stop: The suspension or mismatch that ends the run, even if the job's code catches it.
        caught: The failures that the job has moved past and that are yet to be recorded.
        recorded_errors: The exceptions that later runs will raise again.
        spawn_of_child: The name of the spawn that returned each child job's ID.
    """

    def __init__(self, run: Run, steps: Steps, root: Frame) -> None:
        self._run = run
        self._steps = steps
        self._lock = threading.RLock()
        self.spawn_of_child: dict[int, str] = {}
        self._failures: dict[Failure, None] = {}
        self._named_frames: dict[str, Frame] = {}
        self._highest: dict[str, int] = {}
        self.numbering_lock = threading.Lock()
        self.root = root
        self.uses_step_functions = False
        self.stop: BaseException | None = None
        self.caught: list[Failure] = []
        self.recorded_errors: list[BaseException] = []

    @property
    def frame(self) -> Frame:
        """The frame of the calling code, or the one that it inherited from the code that started it."""
        inherited, caller = current_frame.get() or self.root, get_caller()
        if inherited.owner is caller:
            return inherited
        # async_to_sync() copies the frame of its finished task back to the caller.
        for frame in inherited.chain():
            if frame.owner is caller:
                return frame
            if not frame.is_task:
                break
        return inherited

    def finish(self, error: BaseException | None) -> None:
        """Handle the end of the job's function, which raised ``error`` or returned."""
        if error is not self.stop and (error is None or not self._run.is_interrupted):
            self.check_stop()
        if error is None:
            self.caught.extend(self._failures)
        elif self.is_recorded(error):
            vars(error).setdefault("__notes__", []).append(RECORDED_FAILURE)  # It may be frozen.

    def close(self) -> None:
        """Forget the run's exceptions. Code that outlives a stopped run still cannot call steps."""
        self._failures, self.caught, self.recorded_errors = {}, [], []
        self.stop = self.stop and LeaseLost()

    @block
    def durable(self) -> Generator[None, None, None]:
        """Make a durable call from synchronous code."""
        is_direct = not called_from_task.get()
        if is_direct:
            self.check_stop()
            self.mark_caught()
        self.record_caught()
        try:
            yield
        except (Park, Snooze) as suspension:
            if is_direct:
                self.stop = self.stop or suspension
                self._cancel_job_after(find_frame(self.frame))
            raise

    def _cancel_job_after(self, frame: Frame) -> None:
        """Stop the job when a concurrent task ends, because its ``sync_to_async()`` call has suspended."""
        task = frame.owner
        if (
            self.uses_step_functions
            and frame.is_task
            and not frame.parents
            and isinstance(task, asyncio.Task)
        ):
            task.get_loop().call_soon_threadsafe(task.add_done_callback, lambda _: self.cancel_job_task())

    def cancel_job_task(self) -> None:
        """Stop an async job from another task. ``gather(return_exceptions=True)`` would return an interrupt."""
        task = self.root.owner
        if isinstance(task, asyncio.Task) and task is not asyncio.current_task():
            task.cancel()

    def check_stop(self) -> None:
        """Keep ``finally`` blocks and exception handlers from running steps while the job is stopping."""
        if self.stop is not None and self.uses_step_functions:
            raise self.stop

    def add_failure(self, error: BaseException, header: Header, value: Any, frame: Frame) -> None:
        """Hold a failure until the job moves past it. If the job does not, a retry runs the step again."""
        task = frame.owner
        tasks = asyncio.all_tasks(task.get_loop()) - {get_caller()} if isinstance(task, asyncio.Task) else ()
        self._failures[Failure(error=error, header=header, value=value, frame=frame, other_tasks=tasks)] = (
            None
        )

    def drop_failures(self, parent: str) -> None:
        """Discard the unrecorded failures inside a step whose function has ended."""
        for failure in list(self._failures):
            if parent in failure.frame.parents:
                self._failures.pop(failure, None)

    def mark_caught(self) -> None:
        """Mark the pending failures that the caller has handled."""
        if not self._failures:
            return
        frame = find_frame(self.frame)
        for failure in list(self._failures):
            if failure.error is sys.exception() or failure.precedes(frame):
                self.caught.append(failure)
                self._failures.pop(failure, None)

    def record_caught(self) -> None:
        if self.caught:
            with self._run.engine(), self._lock:
                while self.caught:
                    failure = self.caught[0]
                    self._steps.record(FAILED + failure.header.call, failure.header.wrap(failure.value))
                    self.recorded_errors.append(self.caught.pop(0).error)

    def is_recorded(self, error: BaseException) -> bool:
        """Return whether an exception is, contains or was directly caused by a recorded failure."""
        if isinstance(error, BaseExceptionGroup) and any(map(self.is_recorded, error.exceptions)):
            return True
        return any(error is recorded or error.__cause__ is recorded for recorded in self.recorded_errors)

    def record_started(self, frame: Frame) -> None:
        """Record the unfinished calls around a frame, so that a different call cannot reuse their records."""
        for outer in reversed(list(frame.chain())):
            if outer.header and not self._steps.find(STARTED + outer.path):
                self._steps.record(STARTED + outer.path, outer.header.wrap(None))

    def qualify(self, name: str) -> str:
        """Return the stored name of a named step or spawn, which is local to the enclosing ``@step`` call."""
        step = self.frame.step
        return name if step is None else join_path(step.name, name)

    def named_frame(self, name: str) -> Frame:
        """Return the frame of a ``ctx.step()`` call. A failed step that is repeated continues to count."""
        check_step_name(name)
        outer, name = self.frame, self.qualify(name)
        frame = Frame(outer=outer, path=name, parents=(*outer.parents, name), step=outer.step)
        return self._named_frames.setdefault(name, frame)

    def look_up(self, frame: Frame) -> RecordedValue | None:
        """Return the recorded value of a ``ctx.step()`` call, if any."""
        with self.durable(), self._run.engine():
            self.link(frame.path)
            is_recorded = frame.path in self._steps.history.steps
            if is_recorded and not (caller := find_frame(self.frame)).is_task and is_caller(caller):
                self._steps.history.infer_nesting(frame.path)
            return self._steps.look_up(frame.path)

    def link(self, step: str) -> None:
        """Record which steps a named step or spawn is nested in, if any."""
        frame = self.frame
        if frame.parents and not self._steps.find(link := NESTED + join_path(frame.path, step)):
            self._record_link(link, frame, step, 1)

    def number(self, step_name: Callable[[int], str]) -> int:
        """Return the number of a wait, sleep or clear. ``step_name`` gives the record's name for a number.

        Calls with the same name share one sequence per job. A nested call records the number that it takes,
        and the job's own function uses the remaining numbers in order.
        """
        frame, key, history = self.frame, step_name(1), self._steps.history
        with self._lock:
            number = frame.count(key)
            if frame is self.root:
                while step_name(number) in history.linked:
                    number = frame.count(key)
            elif recorded := self._steps.find(link := NESTED + join_path(frame.path, step_name(number))):
                number = read_value(recorded)["number"]
            else:
                number = self._find_free_number(frame, step_name)
                number = self._record_link(link, frame, step_name(number), number)
            self._highest[key] = max(number, self._highest.get(key, 0))
            return number

    def _find_free_number(self, frame: Frame, step_name: Callable[[int], str]) -> int:
        history, number = self._steps.history, self._highest.get(step_name(1), 0)
        # Inside ctx.step(), a record without a link may be this call's own, from before links existed.
        may_reuse = not any(outer.header for outer in frame.chain())
        while True:
            number += 1
            name = step_name(number)
            is_recorded = name in history.steps or f"{name}:until" in history.steps
            if name not in history.linked and (may_reuse or not is_recorded):
                return number

    def _record_link(self, link: str, frame: Frame, step: str, number: int) -> int:
        self.record_started(frame)
        value = Header(parents=frame.parents).wrap({"step": step, "number": number})
        return int(unwrap(self._steps.record(link, value))["number"])

    def patched(self, name: str) -> bool:
        """Record and return whether to run the new code."""
        parents = self.frame.parents
        parent = parents[-1] if parents else None
        step = PATCH + join_path(parent or "", name)
        with self.durable(), self._run.engine():
            if recorded := self._steps.find(step):
                return bool(read_value(recorded))
            is_new = not any(self._steps.history.unused(parent))
            return bool(unwrap(self._steps.record(step, Header(parents=parents).wrap(is_new))))
