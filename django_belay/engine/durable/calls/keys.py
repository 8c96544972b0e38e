"""Give each ``@step`` call an idempotency key that it keeps until it finishes. See ``records.call_keys``.

A call gets the first of these:

1. The key of an unfinished call with the same step, arguments and occurrence, wherever that call was.
2. The key of its position, unless a call that has moved still uses that key. Its arguments may differ between runs.
3. A key that no call has had.
"""

import asyncio
import threading
from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextvars import copy_context
from functools import cached_property
from weakref import ref

from django_belay.contract.job import Job
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.history.earlier_calls import EarlierCall, Kind
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.hooks import Hooks
from django_belay.engine.telemetry import call_hook
from django_belay.records.call_keys import KEY_FIELD, UNUSED_FIELD, KeyRecord
from django_belay.records.compensations import Unfinished
from django_belay.records.reserved import CALL_KEY
from django_belay.records.step_history import CallName, Header, read_value

#: Whether each step, by its module and names, has asked for its key on an event loop in this process. Such a step's
#: key is recorded before its function runs. So is that of an async step, until it has returned without asking.
asks_on_loop: dict[tuple[str, ...], bool] = {}


def format_key(job: Job, key_name: str) -> str:
    # The insertion time distinguishes databases that share an account with a service.
    return f"belay-{job.id}-{fingerprint([int(job.inserted_at.timestamp()), job.kind, key_name])}"


class Keys:
    """The idempotency keys of one run. Only ``store()`` and ``mark_unused()`` block."""

    def __init__(self, steps: Steps) -> None:
        self._steps, self._earlier = steps, steps.earlier_calls
        self._lock = threading.Lock()
        # The latest record of each call and of each key name, including those that are not stored yet.
        self._by_call: dict[str, KeyRecord] = {}
        self._by_key: dict[str, KeyRecord] = {}
        # By path and digest, the records whose keys went to a call with other arguments.
        self._displaced: dict[tuple[str, str], KeyRecord] = {}
        # By path, the number of the run's latest call, and the asyncio task that made it.
        self._numbers: dict[str, int] = {}
        self._tasks: dict[str, ref[asyncio.Task[object]]] = {}
        keyed = [call.key for call in self._earlier.list_all(Kind.KEYED)]
        for record in keyed:
            self._hold(record)
        self._stored_by_call, self._stored_by_key = dict(self._by_call), dict(self._by_key)
        self._earlier_keys = {record.key_name for record in keyed if record.digest}
        # By path and digest, the keys that are yet to be given to the same call in this run.
        self._unfinished = {
            (call.key.path, call.key.digest): call.key for call in self._earlier.list_all(Kind.UNFINISHED)
        }
        #: Whether an earlier run has left a call that ``note_call()`` may recognize.
        self.has_unfinished = bool(self._unfinished)

    def _list_unreached(self) -> Collection[EarlierCall]:
        """Return the unfinished calls that are ahead. Of the keys that a call has had, only the last one counts."""
        return {call.name: call for call in self._earlier.ahead(Kind.UNFINISHED)}.values()

    def note_call(self, call: str, outer: CallSequence, digest: str) -> None:
        """Give a call that the run has just made the key of the same call in an earlier run."""
        with self._lock:
            self._earlier.mark_reached(Kind.UNFINISHED, call)
            self._numbers[outer.path] = outer.steps
            if outer.is_task and isinstance(outer.owner, asyncio.Task):
                self._tasks[outer.path] = ref(outer.owner)
            for sequence in outer.chain():
                record = self._unfinished.get((sequence.path, digest))
                if record and (sequence is outer or self._has_left(record)):
                    del self._unfinished[record.path, digest]
                    self._earlier.mark_reached(Kind.UNFINISHED, record.call)
                    if self._by_key[record.key_name] == record:
                        self._hold(KeyRecord(call, record.key_name, outer.path, digest))
                    break
            self.has_unfinished = bool(self._unfinished) or any(self._earlier.ahead(Kind.UNFINISHED))

    def _has_left(self, record: KeyRecord) -> bool:
        """Return whether another step has a call's position, as when the call has moved into that step."""
        return self._has_passed(record) and any(call.name == record.call for call in self._list_unreached())

    def _has_passed(self, record: KeyRecord) -> bool:
        """Return whether the run has made a call at this one's position, or has finished its task."""
        if CallName.parse(record.call).number <= self._numbers.get(record.path, 0):
            return True
        return record.path in self._tasks and ((task := self._tasks[record.path]()) is None or task.done())

    def has_unreached(self, parent: str | None) -> bool:
        """Return whether an earlier run began a call, of the job or of one step, that is still ahead of this run."""
        return any(
            parent is None or parent in call.parents
            for call in self._list_unreached()
            if call.record not in self._steps.history.used and not self._has_passed(call.key)
        )

    def list_abandoned(self, path: str) -> list[str]:
        """Return the calls that may have had an effect, but that this run has not repeated.

        Args:
            path: A step, for its calls and those of its tasks, or an empty string for those of the job's function.
        """
        own = (call for call in self._list_unreached() if call.path == path or path in call.parents[-1:])
        return [call.name for call in own if self._may_have_effect(call)]

    def _may_have_effect(self, call: EarlierCall) -> bool:
        return bool(read_value(self._steps.history.steps[call.record]).get("unfinished") != Unfinished.IGNORE)

    def list_unanswered(self) -> list[KeyRecord]:
        """Return the calls that may have sent their keys without an answer, and that this run has not reached."""
        return [call.key for call in self._list_unreached() if call.key in self._unanswered]

    def find_passed(self, sequence: CallSequence) -> str | None:
        """Return the first of those whose position another call in this sequence has taken."""
        own = (record.call for record in self.list_unanswered() if record.path == sequence.path)
        return next((call for call in own if CallName.parse(call).number <= sequence.steps), None)

    @cached_property
    def _unanswered(self) -> set[KeyRecord]:
        keyed = (call for call in self._list_unreached() if call.key.digest)
        return {
            call.key for call in keyed if self._may_have_effect(call) and not self._earlier.has_ended(call)
        }

    def is_new(self, record: KeyRecord) -> bool:
        """Return whether no earlier run has had this key."""
        return record.key_name not in self._earlier_keys

    def choose(self, call: str, path: str, digest: str) -> KeyRecord:
        """Choose the key of a call that is running."""
        with self._lock:
            earlier = self._by_call.get(call)
            if earlier and self._by_key[earlier.key_name].call == call:
                key_name = earlier.key_name
            else:
                key_name, number = call, 1
                while key_name in self._by_key:
                    number += 1
                    key_name = f"{call}~{number}"
            record = KeyRecord(call, key_name, path, digest)
            self._hold(record)
            return record

    def _hold(self, record: KeyRecord) -> None:
        former = self._by_key.get(record.key_name)
        if former and former.digest != record.digest:
            self._displaced[former.path, former.digest] = former
        self._by_call[record.call] = self._by_key[record.key_name] = record

    def find_lost(self, record: KeyRecord) -> str | None:
        """Return the former name of a call that has moved, if the call that took its position has used its key."""
        former = self._displaced.get((record.path, record.digest), record)
        return former.call if former.key_name != record.key_name and former.call != record.call else None

    def is_stored(self, record: KeyRecord) -> bool:
        return self._stored_by_call.get(record.call) == self._stored_by_key.get(record.key_name) == record

    def note_stored(self, record: KeyRecord) -> None:
        self._stored_by_call[record.call] = self._stored_by_key[record.key_name] = record

    def store(self, record: KeyRecord, parents: tuple[str, ...]) -> str | None:
        """Store a record outside the job's transactions and return its name, unless it is already stored."""
        with self._steps.write_lock:
            if self.is_stored(record):
                return None
            name = self._write(record.call, {KEY_FIELD: list(record)}, parents)
            self.note_stored(record)
            return name

    def mark_unused(self, record: KeyRecord, name: str, parents: tuple[str, ...]) -> None:
        """Make later runs ignore the record that ``store()`` has just stored under this name."""
        with self._steps.write_lock:
            self._stored_by_call.pop(record.call, None)
            self._write(record.call, {UNUSED_FIELD: name}, parents)

    def _write(self, call: str, value: object, parents: tuple[str, ...]) -> str:
        steps, header, number = self._steps, Header(parents=parents), 0
        while True:
            number += 1
            name = f"{CALL_KEY}{call}:{number}"
            # A run that has lost its lease may have written another value under this name.
            if name not in steps.history.steps and steps.record_in_step(name, header, value) == value:
                return name


def call_off_loop(function: Callable[[], object], hooks: Hooks) -> None:
    """Call a function in a new thread and wait for it, because Django refuses queries on an event loop."""
    outcome: Future[None] = Future()

    def call() -> None:
        try:
            function()
            outcome.set_result(None)
        except BaseException as error:
            outcome.set_exception(error)
        finally:
            call_hook(hooks.thread_ended)

    threading.Thread(target=copy_context().run, args=(call,), name="belay-key", daemon=True).start()
    outcome.result()
