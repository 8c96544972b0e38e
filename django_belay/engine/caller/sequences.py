"""Track which job, step and concurrent task the calling code is in."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Collection, Generator, Hashable, Iterator
from contextvars import ContextVar, Token
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref

from django_belay._compat.cpython import find_running_loop
from django_belay.engine.caller.blocks import block
from django_belay.engine.caller.error_sets import ErrorSet
from django_belay.engine.caller.unawaited import Unawaited
from django_belay.exceptions import Cancel
from django_belay.records.step_history import Header, join_path
from django_belay.registry import JobOptions


class _LazyKey:
    """Fills the empty slot ``idempotency_key`` when it is first read. ``repr()``, ``asdict()`` and copying read it."""

    __slots__ = ("_belay_get_key",)

    if not TYPE_CHECKING:  # A type checker would accept any attribute.

        def __getattr__(self, name: str) -> str:
            if name == "idempotency_key":
                object.__setattr__(self, name, self._belay_get_key())
            return object.__getattribute__(self, name)


@dataclass(frozen=True, slots=True, kw_only=True)
class StepInfo(_LazyKey):
    """The running call of a ``@step`` function.

    Attributes:
        name: The call's name in the step history, such as ``charge#2``.
        attempt: The step's own attempt number, starting at 1.
        idempotency_key: A key that is the same whenever this call runs again, even if a deployment moves it, and
            differs between calls, jobs and forks. Outside a job, every call gets a random key. It has at most 42 ASCII
            characters. A service such as Stripe's v1 API replays a key's first answer, even an error, so make each
            try after a decline its own call. It may also forget a key after 24 hours, so check with the service
            before an unanswered call runs again later than that.
    """

    name: str
    attempt: int
    idempotency_key: str


@dataclass(slots=True)
class RunningStep:
    """The source of a ``StepInfo``. Most steps never need their key, so it is chosen and stored on request."""

    name: str
    attempt: int
    get_key: Callable[[], str]
    #: The exceptions that the steps inside this attempt have raised.
    nested_errors: ErrorSet = field(default_factory=ErrorSet)
    options: JobOptions | None = None

    def create_info(self) -> StepInfo:
        """Return a ``StepInfo`` that requests the key only if it is read."""
        info = object.__new__(StepInfo)
        for name, value in ("name", self.name), ("attempt", self.attempt), ("_belay_get_key", self.get_key):
            object.__setattr__(info, name, value)
        return info


class Handling(NamedTuple):
    """An exception that is being handled, with the path, the number of steps and the parents of the handler's sequence."""

    error: BaseException
    path: str
    steps: int
    parents: tuple[str, ...]


class _ThreadState(threading.local):
    #: What the code that submitted a pool thread's call was handling.
    handling: tuple[Handling, ...] = ()


this_thread = _ThreadState()


@dataclass(slots=True, weakref_slot=True, eq=False)
class CallSequence:
    """A sequence of durable calls: the job's function, a step's function or a concurrent task in either.

    Each sequence counts its own calls, so that their names do not depend on skipped steps or on other tasks.

    Attributes:
        path: The name of the step or task. It is empty for the job's function.
        parents: The names of the steps that the calls are inside, outermost first.
        step: The innermost ``@step`` call.
        header: What to record before the first call, for a ``@step`` call or a task.
        owner: The asyncio task or the thread that runs the sequence.
        submitted_at: The monotonic time at which the sequence's call was submitted to a thread pool, if it was.
        steps: The number of ``@step`` calls so far.
        batch: The number of the first call that was made since one last started, or 0.
        bypassed: The numbers of the calls that a retry by ID has passed over, and that a handler can still replay.
        counts: The number of other calls so far, by name, and of equal ``@step`` calls.
        tasks: The paths of the tasks that the sequence has created.
        handles_cancel: Whether the sequence is a task that was started while handling ``Cancel``.
        handling: What the code that started the sequence's task or thread was handling.
        has_ended: Whether the sequence is a call in a thread pool that has ended.
        is_legacy: Whether the run's history was started under version 1 of the rules.
        numbers_tasks: Whether asyncio tasks are numbered when they are created. Otherwise each is named after
            its first durable call.
        live_sequences: The sequences of the run that still exist, except the outermost.
        live_tasks: The unfinished asyncio tasks of the run, other than that of the job's function.
        unawaited: The async step calls of the innermost ``@step`` function, or else of the job's function.
    """

    outer: CallSequence | None = None
    path: str = ""
    parents: tuple[str, ...] = ()
    step: RunningStep | None = None
    header: Header | None = None
    is_task: bool = False
    owner: object = None
    submitted_at: float | None = None
    steps: int = 0
    batch: int = 0
    bypassed: tuple[int, ...] = ()
    counts: dict[Hashable, int] = field(default_factory=dict)
    tasks: set[str] = field(default_factory=set)
    numbers_tasks: bool = True
    handles_cancel: bool = field(init=False)
    handling: tuple[Handling, ...] = field(init=False, default=(), repr=False)
    has_ended: bool = field(init=False, default=False)
    is_legacy: bool = field(init=False)
    live_sequences: set[ref[CallSequence]] = field(init=False, repr=False)
    live_tasks: set[asyncio.Task[Any]] = field(init=False, repr=False)
    unawaited: Unawaited = field(init=False, repr=False)

    def __post_init__(self) -> None:
        outer = self.outer
        self.unawaited = outer.unawaited if outer and outer.step is self.step else Unawaited()
        self.handles_cancel = self.is_task and is_handling(Cancel)
        if outer is None:
            self.is_legacy, self.live_tasks, self.live_sequences = False, set(), set()
        else:
            self.is_legacy, self.numbers_tasks = outer.is_legacy, outer.numbers_tasks
            self.live_tasks, self.live_sequences = outer.live_tasks, outer.live_sequences
            self.handling = list_handling(outer) if self.is_task else outer.handling
            self.live_sequences.add(ref(self, self.live_sequences.discard))

    def release_tasks(self) -> None:
        """Release the tasks of a finished run. Their context variables refer back to the sequences."""
        self.live_tasks.clear()
        self._release()
        for reference in self.live_sequences.copy():
            sequence = reference()
            if sequence:
                sequence._release()

    def release_finished(self, tasks: Collection[object]) -> None:
        """Release finished tasks, and so their exceptions, unless a task that one has created is still running."""
        sequences = [sequence for reference in self.live_sequences.copy() if (sequence := reference())]
        in_use = {outer.owner for one in sequences if one.owner in self.live_tasks for outer in one.chain()}
        for sequence in sequences:
            if sequence.owner in tasks and sequence.owner not in in_use:
                sequence.owner = None
        for unawaited in {id(one.unawaited): one.unawaited for one in (self, *sequences)}.values():
            unawaited.forget_started()  # Each entry refers to the task that made the call.

    def _release(self) -> None:
        self.owner, self.handling = None, ()
        self.unawaited.clear()

    @property
    def is_running(self) -> bool:
        """Whether the sequence's task or thread may still make calls."""
        if isinstance(self.owner, asyncio.Task):
            return not self.owner.done()
        return not self.has_ended and (not isinstance(self.owner, threading.Thread) or self.owner.is_alive())

    @property
    def is_threaded(self) -> bool:
        """Whether the caller is a thread that works for a handler in this sequence."""
        return any(one.path == self.path for one in (*this_thread.handling, *self.handling))

    def list_running(self) -> set[str]:
        """Return the paths of the run's unfinished tasks and threads."""
        sequences = (reference() for reference in self.live_sequences.copy())
        tasks = (one for one in sequences if one and one.is_task and one.outer and one.path != one.outer.path)
        return {one.path for one in tasks if one.is_running}

    @property
    def base(self) -> CallSequence:
        """The sequence of the job's or step's function that this sequence is, or is a task of."""
        return next(sequence for sequence in self.chain() if not sequence.is_task)

    @property
    def position(self) -> str:
        """The position of the next ``@step`` call."""
        return f"{self.path}#{self.steps + 1}"

    def count(self, name: Hashable) -> int:
        """Count a call and return its number, starting at 1."""
        number = self.counts[name] = self.counts.get(name, 0) + 1
        return number

    def chain(self) -> Iterator[CallSequence]:
        """Yield this sequence and the sequences around it, innermost first."""
        sequence: CallSequence | None = self
        while sequence is not None:
            yield sequence
            sequence = sequence.outer

    def name_task(self, name: str) -> str:
        """Return the path that the next task with this name would get."""
        return join_path(self.path, f"{name}[{self.counts.get(name, 0) + 1}]")

    def add_task(self, name: str) -> CallSequence:
        """Return a sequence for the next task with this name."""
        path = join_path(self.path, f"{name}[{self.count(name)}]")
        self.tasks.add(path)
        header = Header(parents=self.parents, call=path, position=self.position)
        return CallSequence(
            outer=self, path=path, parents=self.parents, step=self.step, header=header, is_task=True
        )

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        with self.entered():
            return function(*args)

    def enter(self) -> Token[CallSequence | None]:
        """Make this the caller's sequence, until it resets ``current_sequence`` with the token."""
        self.owner = get_caller()
        return current_sequence.set(self)

    @block
    def entered(self) -> Generator[None]:
        with self.enter():
            yield


current_sequence: ContextVar[CallSequence | None] = ContextVar("belay_sequence", default=None)


def get_sequence(root: CallSequence) -> CallSequence:
    """Return the sequence of the calling code, or the one that it inherited from the code that started it."""
    inherited, caller = current_sequence.get() or root, get_caller()
    if inherited.owner is caller:
        return inherited
    # async_to_sync() copies the sequence of its finished task back to the caller.
    for sequence in inherited.chain():
        if sequence.owner is caller:
            return sequence
        if not sequence.is_task:
            break
    return inherited


def is_handling(kinds: type[BaseException] | tuple[type[BaseException], ...]) -> bool:
    """Return whether the caller is handling such an exception, or one that was raised while handling it."""
    return find_handled(kinds) is not None


def find_handled(kinds: type[BaseException] | tuple[type[BaseException], ...]) -> BaseException | None:
    """Like ``is_handling()``, but return the exception."""
    for error in list_handled():
        if isinstance(error, kinds) or (isinstance(error, BaseExceptionGroup) and error.subgroup(kinds)):
            return error
    return None


def list_handled() -> list[BaseException]:
    """Return the exception that the caller is handling and its chain of contexts, newest first."""
    error, errors = sys.exception(), {}
    while error is not None and id(error) not in errors:
        errors[id(error)], error = error, error.__context__
    return list(errors.values())


def list_handling(sequence: CallSequence) -> tuple[Handling, ...]:
    """Return the exceptions of the handlers that the caller is in, or that have started its task or thread."""
    inherited = sequence.handling if sequence.handling and sequence.is_running else this_thread.handling
    if not isinstance(sys.exception(), Exception):
        return inherited
    places = {id(one.error): one for one in inherited}
    errors = (error for error in list_handled() if isinstance(error, Exception))
    own = [
        places.pop(id(one), Handling(one, sequence.path, sequence.steps, sequence.parents)) for one in errors
    ]
    return (*own, *places.values())


def get_caller() -> object:
    """Return the running asyncio task or, outside an event loop, the thread.

    Return ``None`` if a loop is running without a task, as under Playwright's synchronous API.
    """
    loop = find_running_loop()
    return threading.current_thread() if loop is None else asyncio.current_task(loop)
