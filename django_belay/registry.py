"""Internal. Job options, and the registry that maps kinds to functions.

Workers only run functions that ``@job`` has registered. They never import a path stored in a job.
"""

from __future__ import annotations

import difflib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from django_belay.contract.job import JSON, Job
from django_belay.contract.money import Budget
from django_belay.exceptions import ConfigurationError, UnknownKind
from django_belay.parsing.durations import Duration, to_seconds
from django_belay.records.reserved import CLEANUP
from django_belay.records.retention import Periods, RetentionPolicy

if TYPE_CHECKING:
    from django_belay.extensions import Extension
    from django_belay.inputs import InputCodec

#: A sequence of retry delays, or a function from the attempt number (starting at 1) to a delay.
BackoffOption: TypeAlias = Callable[[int], Duration] | Sequence[Duration]


@dataclass(slots=True, kw_only=True, frozen=True)
class Shared:
    """A key that calls share on purpose, although they would otherwise be kept apart. Use it in place of the key.

    Attributes:
        key: The key, as you would give it without this class.
        across: With ``"kinds"``, a job of another kind that holds this unique key makes the call a duplicate,
            instead of raising ``KeyConflict``. With ``"schemas"``, all schemas of django-tenants have the same
            unique, debounce or serial key. Pass a list for both.
    """

    key: str | Callable[..., str] | Literal[True] = field(kw_only=False)
    across: str | Sequence[str]


KeyOption: TypeAlias = str | Callable[..., str] | Literal[True] | Shared


def get_key(option: KeyOption | None) -> str | Callable[..., str] | Literal[True] | None:
    """Return a key without its ``Shared`` declaration."""
    return option.key if isinstance(option, Shared) else option


def is_shared(option: KeyOption | None, across: str) -> bool:
    """Return whether a validated key is declared as shared in this respect."""
    return isinstance(option, Shared) and across in option.across


@dataclass(slots=True, kw_only=True, frozen=True)
class Unique:
    """The ``unique`` option. While a key is in use, enqueueing with it returns the existing job.

    Attributes:
        key: A string, or a callable that takes any of the job's arguments by name and returns one. The
            default, ``True``, derives the key from the job's kind and arguments.
        within: Allow one job per time window of this length, even if that job has finished.
        scope: ``"incomplete"`` frees the key when the job finishes. ``"always"`` keeps it forever if the job
            succeeds, and otherwise until the job is deleted. It cannot be combined with ``within``.
        replace: Let the newest call win. When it commits, it cancels the key's unfinished job and that job's
            descendants, and is held until they have stopped and cleaned up. It cannot be combined with ``within``
            or ``scope="always"``.
    """

    key: KeyOption = field(default=True, kw_only=False)
    within: Duration | None = None
    scope: Literal["incomplete", "always"] = "incomplete"
    replace: bool = False


@dataclass(slots=True, kw_only=True, frozen=True)
class Serial:
    """The ``serial`` option. Jobs with the same key run one at a time, in order.

    Attributes:
        key: A string, or a callable that takes any of the job's arguments by name and returns one. The
            default, ``True``, derives the key from the job's kind and arguments.
        hold: Freeze a job that would fail with an unexpected error, so that it keeps its turn until it is unfrozen or
            cancelled.
    """

    key: KeyOption = field(default=True, kw_only=False)
    hold: bool = False


@dataclass(slots=True, kw_only=True, frozen=True)
class Debounce:
    """The ``debounce`` option. Calls with the same key share one waiting job, and its runs never overlap.

    Attributes:
        delay: How long after the last call the job starts.
        key: A string, or a callable that takes any of the job's arguments by name and returns one. The
            default, ``True``, derives the key from the arguments. Each kind has its own keys.
        max_delay: How long after the first call further calls stop postponing the job.
    """

    delay: Duration = field(kw_only=False)
    key: KeyOption = True
    max_delay: Duration | None = None


@dataclass(slots=True, kw_only=True, frozen=True)
class Chunk:
    """The ``chunk`` option. Each call gets up to ``size`` jobs, collected for up to ``gather``."""

    size: int = 100
    gather: Duration = 0.5

    @property
    def gather_s(self) -> float:
        """``gather`` in seconds."""
        return to_seconds(self.gather)


@dataclass(slots=True, kw_only=True, frozen=True)
class Isolation:
    """The ``isolation`` option. Run each attempt in a separate process, with an optional memory limit.

    ``memory`` is in bytes and must be at least 1 MiB. Allocating more raises ``MemoryError`` in the job.
    """

    memory: int | None = None


@dataclass(slots=True, kw_only=True, frozen=True)
class JobOptions:
    """The validated options of ``@job``. Durations are in seconds, and ``None`` selects the default."""

    queue: str = "default"
    priority: int = 0
    max_attempts: int | None = None
    retry_for: float | None = None
    backoff: BackoffOption | None = None
    retry_on: tuple[type[BaseException], ...] | None = None
    give_up_on: tuple[type[BaseException], ...] = ()
    timeout: float | None = None
    expires: float | None = None
    wait_in_place: float | None = None
    unique: Unique | None = None
    debounce: Debounce | None = None
    serial: Serial | None = None
    budget: Budget | None = None
    meta: Mapping[str, JSON] = field(default_factory=dict)
    partition_key: str | Callable[..., str] | None = None
    run_after: datetime | timedelta | None = None
    deadline: datetime | timedelta | None = None
    chunk: Chunk | None = None
    isolation: Literal["thread", "process"] | Isolation = "thread"
    encrypted: bool | None = None  # Unless it is set, a child job inherits it.
    on_failure: str | None = None
    freeze_on_error: bool = True
    retention: Periods = field(default_factory=dict)

    @property
    def is_isolated(self) -> bool:
        """Whether each attempt runs in a separate process."""
        return self.isolation != "thread"

    @property
    def memory_bytes(self) -> int | None:
        """The memory limit of an isolated attempt, or ``None`` for no limit."""
        return self.isolation.memory if isinstance(self.isolation, Isolation) else None


@dataclass(slots=True, kw_only=True, frozen=True, eq=False)
class JobDefinition:
    """A registered job function with its options and input codec.

    Attributes:
        uses_worker_loop: Whether a worker calls the synchronous function from its event loop, in a thread, so
            that ``async_to_sync()`` returns to that loop. The job's step history is the same either way.
        item_type: The dataclass of a chunk job's items, or ``None`` if the codec builds them.
        extension: The extension that runs the job, if it is another framework's task.
        earlier_object: What had the function's name in its module when ``@job`` was applied.
        for_job: Returns the definition with which to run a job, if that depends on the job's row.
    """

    kind: str
    function: Callable[..., Any]
    codec: InputCodec
    options: JobOptions = field(default_factory=JobOptions)
    aliases: tuple[str, ...] = ()
    takes_context: bool = True
    is_async: bool = False
    uses_worker_loop: bool = False
    item_type: Callable[..., Any] | None = None
    extension: Extension | None = None
    earlier_object: object = field(default=None, compare=False, repr=False)
    for_job: Callable[[Job], JobDefinition] | None = field(default=None, compare=False, repr=False)


class Registry:
    """Job definitions by kind and alias. Populated at import time, then read from any thread.

    Attributes:
        extensions: The integrations that run other frameworks' tasks.
    """

    def __init__(self) -> None:
        self._by_kind: dict[str, JobDefinition] = {}
        self._broken_modules: set[str] = set()
        #: Whether a module has failed to import, so that an unknown kind may be one of its jobs.
        self.is_incomplete = False
        self.on_register: Callable[[JobDefinition], None] | None = None
        #: Imports the project's jobs, for the ``ready()`` of an app that comes before this one.
        self.discover: Callable[[], None] | None = None
        #: Registers an unknown kind if it is a ``django.tasks`` task that was defined for another backend.
        self.adopt_task: Callable[[str], None] | None = None
        self.extensions: list[Extension] = []

    def load(self) -> None:
        """Register any undiscovered jobs, and the extensions' tasks, which web processes rarely need."""
        if self.discover is not None:
            self.discover()
        for extension in self.extensions:
            extension.load()

    def register(self, definition: JobDefinition) -> None:
        """Add a definition. Raise ``ConfigurationError`` if another function has its kind or an alias."""
        for name in (definition.kind, *definition.aliases):
            existing = self._by_kind.get(name)
            if existing is not None and _dotted_path(existing) != _dotted_path(definition):
                raise ConfigurationError(
                    f"Kind {name!r} is registered by both {_dotted_path(existing)} and "
                    f"{_dotted_path(definition)}. Change the kind of one of them."
                )
        for name in (definition.kind, *definition.aliases):
            self._by_kind[name] = definition
        if self.on_register is not None:
            self.on_register(definition)

    @contextmanager
    def importing(self) -> Iterator[None]:
        """Hide the jobs of a module that fails to import in a block, because they would run without the rest of it."""
        earlier = self._by_kind.copy()
        try:
            yield
        except BaseException:
            self.is_incomplete = True
            added = [one for name, one in self._by_kind.copy().items() if one is not earlier.get(name)]
            self._broken_modules |= {one.function.__module__ for one in added} - sys.modules.keys()
            raise

    def _is_usable(self, definition: JobDefinition) -> bool:
        module = definition.function.__module__
        return module not in self._broken_modules or module in sys.modules  # A later import may succeed.

    def find(self, kind: str) -> JobDefinition | None:
        """Return the definition for a kind or alias, or ``None``. A cleanup job has its original's."""
        if kind not in self._by_kind:
            kind = kind.removeprefix(CLEANUP)
        if kind not in self._by_kind:
            self.load()
            if self.adopt_task is not None and kind not in self._by_kind:
                self.adopt_task(kind)
        definition = self._by_kind.get(kind)
        return definition if definition and self._is_usable(definition) else None

    def get(self, kind: str) -> JobDefinition:
        """Return the definition for a kind or alias, or raise ``UnknownKind``."""
        definition = self.find(kind)
        if definition is None:
            raise UnknownKind(self._unknown_kind_message(kind))
        return definition

    def add_retention(self, policy: RetentionPolicy) -> RetentionPolicy:
        """Return the policy of the settings with the ``retention`` options of all jobs. Prune only by the result."""
        if self.discover is not None:  # The extensions' tasks cannot have the option.
            self.discover()
        kinds = {name: one.options.retention for name, one in self._by_kind.copy().items()}
        return replace(policy, kinds={name: periods for name, periods in kinds.items() if periods})

    def __iter__(self) -> Iterator[JobDefinition]:
        self.load()
        return filter(self._is_usable, dict.fromkeys(self._by_kind.values()))

    def __contains__(self, kind: object) -> bool:
        return isinstance(kind, str) and self.find(kind) is not None

    def _unknown_kind_message(self, kind: str) -> str:
        usable = [name for name, one in self._by_kind.copy().items() if self._is_usable(one)]
        if matches := difflib.get_close_matches(kind, usable, n=3):
            return f"Unknown job kind {kind!r}. Did you mean {' or '.join(map(repr, matches))}?"
        return f"Unknown job kind {kind!r}. Define it with @job in an installed app's jobs or tasks module."


def _dotted_path(definition: JobDefinition) -> str:
    return f"{definition.function.__module__}.{definition.function.__qualname__}"


registry = Registry()


def select_arguments(handler: JobDefinition, fields: dict[str, Any]) -> dict[str, Any]:
    """Return those of the fields that an ``on_failure`` job has parameters for."""
    return {name: field for name, field in fields.items() if name in handler.codec.call_signature.parameters}
