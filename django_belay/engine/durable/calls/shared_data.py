"""Check the data that changed while concurrent steps were running, once the job is alone again.

A step's record has every change to its arguments during the call, because those of other tasks can't be told from its own::

    await asyncio.gather(fetch(state), count(state))

If ``count()`` adds 1 to ``state["pages"]`` while ``fetch()`` runs, a replay applies that patch and then counts again. With a
list on ``self``, which is not patched, a replay can't know whether the step appended to it or the job is about to.

The job's first durable call after its tasks and threads have ended therefore records ``$data:<n>``, with a hash of each such
value and the job's position. A replay whose value differs there diverges.

A run that ends before that call records the hashes without a position. The next run may rightly add to the values, so it
compares only a container that may have been changed twice, and that none of its own steps has changed. An attribute or a
variable that has no hash must have changed by the time that the job does new work. If the job only adds to it, it must also
have the items that it gained during the replayed steps once the job starts a step alone, or returns.

A new step or the job could also hide a lost change by adding to the same counter. If there is no hash, an attribute
that a step has replaced in ``self``, or in an argument that holds only data, must therefore differ from its former
value as soon as that step is replayed. If any other value lacked a change and is still as a new step left it, the job
starts a new run. That run replays both steps, so the value has only the job's own changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count, takewhile
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

from django_belay.engine.caller.current import pool_task
from django_belay.engine.caller.threads import starters
from django_belay.engine.durable.arguments.argument_changes import Change, Snapshot
from django_belay.engine.durable.arguments.contents import MAX_ITEMS, count_items, outline, read_state
from django_belay.engine.durable.arguments.fingerprints import describe, fingerprint
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.tasks import is_caller
from django_belay.records.reserved import DATA
from django_belay.records.step_history import read_value
from django_belay.utils.models import is_model

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.matching import Calls

#: The number of values in one record, and of the items that are read from a container.
_MAX_VALUES, _MAX_ITEMS = 1_000, 100_000


class _Hash(NamedTuple):
    record: int
    value: str
    position: str | None


@dataclass(slots=True, eq=False)
class SharedValue:
    """A container, or the attribute or variable ``name`` of ``holder``.

    Attributes:
        report: Raises the divergence.
        keys: The names that the calls have for it, in the order in which they ended.
        is_live: Whether it has changed during a step that this run did not replay.
        was_lost: Whether it lacked a replayed step's change when the job got that step's outcome.
        left_by: For each hash that it has had after a new step since then, the name of that step.
        is_replaced: Whether another object was assigned to the attribute during a step.
        may_repeat: Whether a patch has changed it while other code was on its way to doing the same, once that is known.
        added: The items that it gained during the replayed steps.
        seen: The items that it has had in this run, and ``first`` is the object that had them first.
    """

    holder: object
    name: str
    report: Callable[[], None]
    keys: list[str] = field(default_factory=list)
    is_live: bool = False
    was_lost: bool = False
    left_by: dict[str, str] = field(default_factory=dict)
    is_replaced: bool = False
    may_repeat: bool | None = None
    added: Counter[str] = field(default_factory=Counter)
    seen: Counter[str] = field(default_factory=Counter)
    first: object = None

    @property
    def value(self) -> object:
        return read_state(self.holder).get(self.name) if self.name else self.holder

    def note_live(self, step: str) -> None:
        self.is_live = True
        if self.was_lost and not self.added:
            self.left_by[self.compute_hash()] = step

    def count_items(self, room: int = MAX_ITEMS) -> Counter[str] | None:
        with suppress(Exception):  # It is too deep or unreadable, or another thread is changing it.
            return count_items(outline(self.value, room))
        return None

    def compute_hash(self) -> str:
        room = MAX_ITEMS if self.name and not self.is_replaced else _MAX_ITEMS
        # A step may have replaced the attribute with a sorted copy.
        has_order = self.is_replaced and not isinstance(self.holder, FunctionType)
        try:
            data = outline(self.value, room)
            return fingerprint(data if has_order else _without_order(data))
        except Exception:  # It is too deep or unreadable.
            return ""


class SharedData:
    """The values that have changed during a run's concurrent steps, and that it has yet to check."""

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        self.pending: dict[tuple[int, str], SharedValue] = {}
        self._expected: dict[SharedValue, str] = {}
        self._records = 0

    @cached_property
    def hashes(self) -> dict[str, _Hash]:
        """The latest hash that earlier runs have recorded for each key. A retry by ID takes a new path, so it has none."""
        history = self._steps.history
        hashes: dict[str, _Hash] = {}
        for name in takewhile(history.steps.__contains__, (f"{DATA}{number}" for number in count(1))):
            self._records += 1
            record = read_value(history.steps[name])
            if history.get_position(name) > history.forced_at:
                hashes |= {
                    key: _Hash(self._records, one, record["at"]) for key, one in record["hashes"].items()
                }
        return hashes

    @cached_property
    def _settled_at(self) -> int:
        records = {one.record for one in self.hashes.values() if one.position}
        return self._steps.history.get_position(f"{DATA}{max(records)}") if records else -1

    def has_hash_after(self, record: str) -> bool:
        """Return whether an earlier run was alone again after it wrote a record, and hashed the values."""
        return self._settled_at > self._steps.history.get_position(record)

    def add(self, key: str, holder: object, name: str, report: Callable[[], None]) -> SharedValue:
        shared = self.pending.setdefault((id(holder), name), SharedValue(holder, name, report))
        shared.keys.append(key)
        return shared

    def expect(self, shared: SharedValue, change: Change) -> None:
        """Note the change to an attribute in a replayed call's record, which other tasks may still make."""
        if change.is_lost:
            self._expected[shared], shared.was_lost = shared.compute_hash(), True
        shared.first = shared.first if shared.added else shared.value
        shared.added |= Counter(change.added)
        self.observe([Snapshot(shared.holder, {shared.name: None})])

    def observe(self, snapshots: Iterable[Snapshot]) -> None:
        """Note the items that some attributes have now, which later shows whether the job removes any."""
        for holder, names in snapshots:
            for name in names:
                if (shared := self.pending.get((id(holder), name))) and shared.added:
                    shared.seen |= shared.count_items() or Counter()

    def check(self, calls: Calls) -> None:
        """Check the values as the job begins a durable call. Their hashes count only if the job is alone."""
        if not is_alone(calls):
            self._check_unchanged(calls)
            return
        self.restart_if_hidden(calls)
        # A value that has changed is no longer expected to, even if the job later resets it.
        self._expected = {one: old for one, old in self._expected.items() if one.compute_hash() == old}
        # If the earlier run made this call beside its pool, the job's own changes may be yet to come.
        if all(map(self._has_position, self._expected)) or not any(calls.history.unused(None)):
            self._settle(calls, calls.sequence.position)

    def restart_if_hidden(self, calls: Calls) -> None:
        """Start a new run if a new step may hide a lost change. That step must be recorded, or the job would loop."""
        for shared in list(self.pending.values()):
            is_recorded = any(step in calls.history.steps for step in shared.left_by.values())
            if is_recorded and shared.compute_hash() in shared.left_by:
                calls.start_new_run()

    def check_before_work(self, calls: Calls) -> None:
        """Check the values as a step's function begins. A job that is alone has then caught up with its earlier runs."""
        self._check_unchanged(calls)
        if is_alone(calls):
            self._check_items()

    def check_instances(self, snapshots: Iterable[Snapshot]) -> None:
        """Report the unchanged fields of the model instances that a new step is about to get, and may save."""
        ids = {id(value) for value, _ in snapshots if is_model(value)} if self._expected else ()
        for shared, before in list(self._expected.items()):
            if id(shared.holder) in ids and shared.compute_hash() == before:
                shared.report()

    def _check_items(self) -> None:
        for shared in filter(self._lacks_items, list(self.pending.values())):
            shared.report()
            shared.added.clear()  # It was accepted, or is not the job's own data.

    def _lacks_items(self, shared: SharedValue) -> bool:
        """Return whether an added item is missing, unless the job has replaced the value or removed others from it."""
        if not shared.added or shared.value is not shared.first or self._has_position(shared):
            return False
        items = shared.count_items(_MAX_ITEMS)
        return items is not None and shared.seen <= items and not shared.added <= items

    def _check_unchanged(self, calls: Calls) -> None:
        """Report what is still unchanged, if the job's tasks have observed the outcomes of all earlier runs."""
        if self._expected and not (has_threads(calls) or calls.history.is_replaying()):
            self._check_expected()

    def end(self, calls: Calls, error: BaseException | None) -> None:
        """Check the values of a job that has returned, or record those of one that is going to run again."""
        if error is None and not (calls.root.live_tasks or has_threads(calls)):
            self._settle(calls, calls.root.position, is_last=True)
            self._check_items()
        elif error is None:
            self._check_expected()
        else:
            changed = [one for one in list(self.pending.values()) if one.is_live and not one.name]
            if record := self._create_record(calls, changed, None):
                self._steps.record_quietly(*record)

    def _check_expected(self) -> None:
        expected, self._expected = self._expected, {}
        for shared, before in expected.items():
            if not self._has_position(shared) and shared.compute_hash() == before:
                shared.report()

    def _has_position(self, shared: SharedValue) -> bool:
        recorded = self._find_hash(shared)
        return bool(recorded and recorded.position)

    def _settle(self, calls: Calls, position: str, *, is_last: bool = False) -> None:
        pending, self.pending, unrecorded = self.pending, {}, []
        self._check_expected()
        for key, shared in pending.items():
            if self._lacks_items(shared):  # The job may still be collecting the results of its pool.
                self.pending[key] = shared
                continue
            recorded = None if shared.is_live else self._find_hash(shared)
            if recorded:
                is_comparable = recorded.position == position or (not recorded.position and shared.may_repeat)
                if is_comparable and shared.compute_hash() != recorded.value:
                    shared.report()
            # A replay loads the row of a model instance, which others may have changed since.
            if not ((recorded and recorded.position) or is_model(shared.holder)):
                unrecorded.append(shared)
        if not is_last and (record := self._create_record(calls, unrecorded, position)):
            calls.deferred.add_marker(record[0], value=record[1])

    def _find_hash(self, shared: SharedValue) -> _Hash | None:
        return max(filter(None, map(self.hashes.get, shared.keys)), default=None)

    def _create_record(
        self, calls: Calls, values: list[SharedValue], position: str | None
    ) -> tuple[str, Any] | None:
        if not values or self._steps.is_read_only or calls.cleanup.is_requested:
            return None
        _ = self.hashes  # This counts the records of earlier runs.
        self._records += 1
        hashes = {shared.keys[-1]: shared.compute_hash() for shared in values[:_MAX_VALUES]}
        return f"{DATA}{self._records}", {"at": position, "hashes": hashes}

    def close(self) -> None:
        """Release the job's objects."""
        self.pending, self._expected = {}, {}


def is_alone(calls: Calls) -> bool:
    """Return whether the caller is the only code of its run that can change the job's data."""
    return not (path_checks.is_concurrent(calls) or has_threads(calls)) and is_caller(calls.sequence)


def has_threads(calls: Calls) -> bool:
    """Return whether a pool call of the run is unfinished, or one of its threads that is not a daemon."""
    if pool_task.get():  # A call can start before its future is in ``pool_calls``.
        return True
    if calls.pool_calls and not all(future.done() for future in list(calls.pool_calls)):
        return True
    return bool(starters) and any(
        starter.sequence.live_tasks is calls.root.live_tasks and not starter.is_daemon and thread.is_alive()
        for thread, starter in list(starters.items())
    )


def _without_order(data: Any) -> Any:
    """Sort the lists in an outline, because threads finish in another order in each run."""
    if type(data) is dict:
        return {key: _without_order(item) for key, item in data.items()}
    return sorted(describe(_without_order(item)) for item in data) if type(data) is list else data
