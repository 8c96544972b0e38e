"""A job's recorded steps, and how far one run has replayed them."""

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from functools import cached_property

from django_belay.contract.job import Step
from django_belay.contract.names import is_reserved
from django_belay.engine.durable.history.reopened import Reopened
from django_belay.engine.telemetry import worker_log
from django_belay.records.compensations import DECLARED, ENDED
from django_belay.records.handled_error import HandledError
from django_belay.records.reserved import (
    ATTEMPT_STEP,
    CALLED,
    CHILDREN_WAIT,
    DATA,
    EFFECTS,
    FAILED,
    FREE_RETRY,
    NESTED,
    SAVED,
    SHARING,
    SPAWN,
    SPAWN_INPUT,
    THROTTLED,
    UNCONFIRMED,
    UNDO,
    WOKE,
    Place,
    Trait,
    select,
)
from django_belay.records.step_history import (
    VERSION,
    Header,
    described_steps,
    read_header,
    without_try,
    without_until,
)

#: A job is warned once, when its history reaches this many records.
LONG_HISTORY = 10_000
#: The prefixes of records that one run may have and another may lack at the same point of the job's code.
RUN_DEPENDENT = (
    ATTEMPT_STEP,
    CHILDREN_WAIT,
    DATA,
    DECLARED,
    EFFECTS,
    ENDED,
    FREE_RETRY,
    SAVED,
    SHARING,
    THROTTLED,
    UNCONFIRMED,
    UNDO,
)
_CALLS = select(Place.STEP, Trait.CALL)


class History:
    """An in-memory index of a step history.

    Attributes:
        steps: The steps by name, in recorded order.
        headers: The header, if any, of each record that earlier runs made, in recorded order.
        loaded: The number of those records.
        used: The names that this run has looked up, recorded or skipped.
        linked: The names of the records that belong to ``ctx`` calls inside steps.
        calls: The header of the ``@step`` call at each position.
        has_positions: Whether earlier runs have recorded any ``@step`` call or task.
        placed: The names of the records that say when the job observed them.
        place_markers: The last marker that holds the place of each step that has one.
        position: The number of records, in the order observed, that concurrent tasks have moved past.
        bypassed: The calls and records of the exception handlers that a retry by ID passes over.
        handler_calls: The calls of those handlers, including any that failed and have no record.
        optional: The records from the start of such a handler to the retry, which no run has to reach.
        forced_at: The index of the last such retry's marker, or -1.
        reusable: The bypassed calls that are replayed wherever the job makes them again. That is all of them, except
            under an old marker.
        repeated: The finished steps of those handlers, until they have run again.
        unknown_calls: The ``handler_calls`` of earlier releases, which didn't tell a handler's calls from later ones.
        stored_names: The records that must be stored under another name. See ``Reopened``.
        version: The version of the rules that wrote the first header, or ``None`` if earlier runs wrote none.
        oldest_version: The lowest version in any header, or else the current one.
    """

    def __init__(self, steps: Iterable[Step]) -> None:
        self.steps: dict[str, Step] = {}
        self.headers: dict[str, Header | None] = {}
        self.used: set[str] = set()
        self.linked: set[str] = set()
        self.calls: dict[str, Header] = {}
        self.has_positions = False
        self._nested: defaultdict[str, dict[str, None]] = defaultdict(dict)
        # The records in the order in which the job observed them, and the index of each in that list.
        self._names: list[str] = []
        self._order: dict[str, int] = {}
        # The cache of get_last_call(): the number of records searched, and the call that was found.
        self._last_call = 0, ""
        self.placed: dict[str, tuple[str, int]] = {}
        self.place_markers: dict[str, str] = {}
        self._markers: set[str] = set()
        self.position = self._observed = 0
        self.version: int | None = None
        self.oldest_version = VERSION
        reopened = Reopened(steps)
        self.stored_names, self.repeated = reopened.stored_names, reopened.repeated
        for step in reopened.steps:
            header = self.headers[step.name] = read_header(step)
            self._index(step, header)
            if header:
                self.oldest_version = min(self.oldest_version, header.version)
                # The header of a ctx.step() says nothing of the rules for the calls before it.
                if self.version is None and (header.call or header.arguments is None):
                    self.version = header.version
                if header.observed:
                    self.placed[step.name] = header.observed
                if header.call:
                    self.has_positions = True
                    if header.arguments is not None:  # A task's header has no arguments.
                        self.calls[header.position] = header
        self.bypassed: set[str] = set()
        self.handler_calls: set[str] = set()
        self.unknown_calls: set[str] = set()
        self.optional: set[str] = set()
        self.forced_at = -1
        self.reusable: set[str] = set()
        for name, following in reopened.following.items():
            self._read_forced_retry(name, following)
        self.loaded = len(self.headers)
        # Some records are not stored when the job observes them, such as a failure or a step in a transaction.
        if places := self.place_markers | reopened.places:
            self._sort({step: (marker, 1) for step, marker in places.items()})
        if self.placed:  # These may follow a step that has just been moved.
            self._sort(self.placed)

    def _read_forced_retry(self, marker: str, following: Container[str]) -> None:
        """Stop expecting the calls that the job made from its failure or its exception handler to ``marker``."""
        self.forced_at = self._order[marker]
        names = self._names[: self.forced_at]
        handled = HandledError.read(self.steps[marker], [self.steps[name] for name in names])
        self.handler_calls.update(handled.calls)
        self.unknown_calls.update(handled.calls if handled.own_calls is None else ())
        records = self._list_records(handled.calls)
        start = next((i for i, name in enumerate(names) if name in records or name in following), len(names))
        optional = set(names[start:])
        if handled.reopened is not None:
            headers = filter(None, map(self.headers.get, optional))
            records = optional | {name.removeprefix(FAILED) for name in optional}
            records |= {header.call for header in headers if header.call}  # Some have no result.
            self.reusable |= records
        self.bypassed |= records
        self.optional |= optional

    def _list_records(self, calls: Iterable[str]) -> set[str]:
        """Return the names of steps and spawns, and of the records that belong to them."""
        names: set[str] = set()
        for call in calls:
            names.update([call], self.nested_in(call))
            if call.startswith(SPAWN):
                names.update(prefix + call.removeprefix(SPAWN) for prefix in (CALLED, SPAWN_INPUT))
        return names

    def _sort(self, moves: Mapping[str, tuple[str, int]]) -> None:
        """Move records behind other records. A move has the format of ``Header.observed``."""

        def get_key(name: str) -> tuple[int, int]:
            after, number = moves.get(name, (name, 0))
            if not after:  # It precedes every record.
                return -1, number
            return self._order.get(after, self._order[name]), number

        self._names.sort(key=get_key)
        self._order = {name: index for index, name in enumerate(self._names)}

    def add(self, step: Step, header: Header | None) -> None:
        """Add a record that this run has made."""
        if len(self.steps) == LONG_HISTORY - 1 and step.name not in self.steps:
            worker_log.warning(
                "Job %s has %s records in its step history, and replays them all whenever it resumes. "
                "Call ctx.continue_as_new() to start again with an empty history.",
                step.job_id,
                f"{LONG_HISTORY:,}",
                extra={"belay_job_id": step.job_id},
            )
        self.used.add(step.name)
        self._index(step, header)

    def reopen(self, name: str) -> None:
        """Forget the result of one of the ``repeated`` steps, and give its next one a new place in the order."""
        self.repeated.remove(name)
        del self.steps[name]
        self._names[self._order.pop(name)] = self.stored_names[name]

    def _index(self, step: Step, header: Header | None) -> None:
        if step.name not in self._order:
            self._order[step.name] = len(self._names)
            self._names.append(step.name)
        self.steps[step.name] = step
        if header and header.holds_place:
            self.place_markers[header.parents[-1]] = step.name
            self._markers.add(step.name)
        if header and (header.parents or step.name.startswith(NESTED)):
            names = dict.fromkeys(described_steps(step))
            if step.name.startswith(NESTED):
                self.linked.update(names)
            for parent in header.parents:
                self._nested[parent].update(names)

    def is_older_than(self, version: int) -> bool:
        """Return whether earlier runs have recorded a call under matching rules from before a version."""
        return self.version is not None and self.version < version

    def get_position(self, name: str | None) -> int:
        """Return the number of records that the job observed before this one, or before a new outcome."""
        return self._order.get(name or "", len(self._names))

    @property
    def is_replayed(self) -> bool:
        """Whether the run's concurrent tasks have moved past all records of earlier runs."""
        return self.position >= self.loaded

    def is_loaded(self, name: str) -> bool:
        """Return whether an earlier run made a record."""
        return name in self.headers

    def advance(self, open_records: Container[str]) -> None:
        """Move past the records that no call is about to observe, up to one that the run has yet to reach."""
        while self.position < len(self._names):
            name = self._names[self.position]
            if name in open_records or (name in self.headers and self._is_awaited(name)):
                return
            self.position += 1

    def _is_awaited(self, name: str) -> bool:
        is_expected = self._is_unused_call(name) or (name.startswith(WOKE) and name not in self.used)
        return is_expected and name not in self.inside_finished and name not in self.reusable

    @cached_property
    def task_digests(self) -> set[str]:
        """The digests of the recorded threads and tasks that are named after their first calls."""
        return set(re.findall(r"task-([0-9a-f]{12})\[", " ".join(self._names)))

    @cached_property
    def inside_finished(self) -> set[str]:
        """The records inside steps whose functions do not run again."""
        finished = [
            step
            for step in list(self._nested)
            if without_try(step) in self.headers or FAILED + step in self.headers
        ]
        names = {name for step in finished for name in self._nested[step] if name != FAILED + step}
        return names | {f"{name}:until" for name in names}

    def list_upcoming(self, count: int | None = None) -> list[str]:
        """Return the names of the records that concurrent tasks have not moved past, or the next ``count``."""
        end = None if count is None else self.position + count
        return self._names[self.position : end]

    def get_next_step(self) -> Step | None:
        """Return the next record to replay, if any."""
        return None if self.is_replayed else self.steps.get(self._names[self.position])

    def locate_outcome(self) -> tuple[str, int]:
        """Return the value of ``Header.observed`` for an outcome that a concurrent task observes now."""
        earlier = (self._names[index] for index in range(self.position - 1, -1, -1))
        self._observed = max(self._observed, len(self._names)) + 1
        fixed = (name for name in earlier if name not in self.placed and name not in self._markers)
        return next(fixed, ""), self._observed

    def nested_in(self, parent: str) -> list[str]:
        """Return the names of the records that a step's function made, at any depth."""
        return list(self._nested.get(parent, ()))

    def is_nested_in(self, parent: str, name: str) -> bool:
        return name in self._nested.get(parent, ())

    def unused(self, parent: str | None = None) -> Iterator[str]:
        """Yield the recorded calls, of the job or of one step, that this run has not reached."""
        names: Iterable[str] = self.headers
        if parent is not None:
            names = [name for call in self.nested_in(parent) for name in (call, f"{call}:until")]
        return (name for name in names if name in self.headers and self._is_unused_call(name))

    def _is_unused_call(self, name: str) -> bool:
        is_call = not is_reserved(name) or (name.startswith(_CALLS) and not name.startswith(CHILDREN_WAIT))
        return is_call and without_until(name) not in self.used and name not in self.bypassed

    def has_later_calls(self) -> bool:
        """Return whether this run has recorded nothing and has yet to reach the last recorded call."""
        last = next((name for name in reversed(self.steps) if not name.startswith(RUN_DEPENDENT)), "")
        return last in self.headers and self._is_unused_call(last)

    def is_replaying(self) -> bool:
        """Like ``has_later_calls()``, but ignore the records that the job's code does not look up in order."""
        name = self.get_last_call()
        return name in self.headers and without_until(name) not in self.used

    def get_last_call(self) -> str:
        """Return the name of the last record that stands for a call, or an empty string."""
        (searched, last), end = self._last_call, len(self._names)
        for name in reversed(self._names[searched:end]):
            if (not is_reserved(name) or name.startswith(_CALLS)) and name not in self.bypassed:
                last = name
                break
        self._last_call = end, last
        return last

    def iter_before(self, name: str) -> Iterator[str]:
        """Yield the names of the earlier runs' records that precede this one, nearest first."""
        end = min(self.get_position(name), self.loaded)
        return (self._names[index] for index in reversed(range(end)))

    def nest(self, parent: str, names: list[str]) -> None:
        """Treat records that have no links as part of a step."""
        self.linked.update(names)
        self._nested[parent].update(dict.fromkeys(names))
