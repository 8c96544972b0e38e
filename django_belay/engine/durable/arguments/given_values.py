"""Tell the values that a job gave to a new model instance from those that someone else has saved in its row.

A replay that refreshes the instance finds the job's own later value, which is not newer data::

    create(order)
    order.refresh_from_db()      # A replay finds "shipped".
    advance(order, "reserved")   # It must restore "reserved" all the same.
    advance(order, "shipped")

Once a step has set a field, each call therefore records the hash of the field's next value, whether the step or the
job's code gave it. If the job saves a value that no record has, as in a step that then fails, the hash is stored in a
signal when the run ends.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

from django_belay.contract.encryption import decrypt, encrypt, is_encrypted
from django_belay.contract.job import Job, Step
from django_belay.contract.names import job_scope
from django_belay.engine.legacy.given_values import EarlierValues
from django_belay.exceptions import InvalidInput, StepMismatch
from django_belay.records.crashes import is_crash
from django_belay.records.instance_fields import (
    MAX_FIELD_BYTES,
    FieldKey,
    InstanceFields,
    decode_given,
    encode_given,
)
from django_belay.records.reserved import GIVEN, SAVED
from django_belay.records.step_history import Header, read_header, read_value

if TYPE_CHECKING:
    from django_belay.engine.durable.history.steps import Steps
    from django_belay.engine.run import Run
    from django_belay.engine.services import Services

T = TypeVar("T")
_CURE: Final = "Pass steps the primary key instead of the instance, and read the row inside them."


class GivenValues:
    """The values that all runs of a job have given. The history is read only if a field may hold newer data.

    Attributes:
        saved: The hash of the value that this run last saved in each field that a step had set.
    """

    def __init__(self, job: Job, run: Run, services: Services, steps: Steps) -> None:
        self._job, self._run, self._services, self._steps = job, run, services, steps
        self.saved: dict[FieldKey, str] = {}
        self._first_loss: str | None = None
        self._index: _Index | None = None

    def dump(self, record: InstanceFields) -> Any:
        text = record.dumps()
        if is_encrypted(self._job.input):
            return encrypt(text.encode(), self._services.options.encryption_keys)
        return text

    def load(self, stored: Any) -> InstanceFields | None:
        if not is_encrypted(stored):
            return InstanceFields.loads(stored) if stored else None
        try:
            return InstanceFields.loads(decrypt(stored, self._services.options.encryption_keys))
        except InvalidInput:  # The key has been retired.
            return None

    def _read(self, step: Step) -> tuple[str, Header, InstanceFields] | None:
        """Return the call, the header and the fields of a record, if it has any."""
        header = read_header(step)
        if header is None:
            return None
        is_named = step.name.startswith(SAVED)
        record = self.load(read_value(step) if is_named else header.instances)
        return (header.parents[-1] if is_named else header.call, header, record) if record else None

    def _iter_records(self, *, backwards: bool = False) -> Iterator[tuple[str, Header, InstanceFields]]:
        steps = list(self._steps.history.steps.values())
        return filter(None, map(self._read, reversed(steps) if backwards else steps))

    def _call_storage(self, operation: Callable[[], T]) -> T:
        def call() -> T:
            with self._services.gate:
                return operation()

        return self._steps.retry(call)

    @property
    def index(self) -> _Index:
        """The values that earlier runs gave. This blocks."""
        if self._index is None:
            scope, storage = job_scope(self._job.id), self._services.storage
            with self._run.engine():
                signal = self._call_storage(lambda: storage.find_signal([scope], GIVEN))
            self._index = _Index(self._iter_records(), self.load(signal and signal.payload))
        return self._index

    def note_loss(self, step: str, name: str, *, is_doubtful: bool) -> None:
        """Note that a replay has kept the row's value instead of a step's. Warn if that may be the job's own."""
        problem = (
            f"Step {step!r} set the field {name!r} of a new model instance, but a replay found another value in its "
            "row and kept that. The job's code may therefore have seen another value than in its first run."
        )
        self._first_loss = self._first_loss or problem
        errors = self._job.errors
        if is_doubtful or (isinstance(errors, list) and any(map(is_crash, errors))):
            self._steps.divergences.warn(problem, _CURE)

    def end(self, error: BaseException | None) -> None:
        """Explain a difference that a kept value may have caused, and store what the next run needs. This blocks."""
        if self._first_loss and (isinstance(error, StepMismatch) or self._steps.divergences.found):
            self._steps.divergences.warn(self._first_loss, _CURE)
        unrecorded = self._find_unrecorded() if error and not self._steps.is_read_only else None
        given = encode_given(unrecorded, MAX_FIELD_BYTES) if unrecorded else None
        if given and self._services.hooks.can_write():
            payload, scope = (
                self.dump(InstanceFields(attributes=[], given=given)),
                job_scope(self._job.id),
            )
            storage, now = self._services.storage, self._services.clock.now()
            with self._run.uninterrupted():
                self._call_storage(lambda: storage.write_signal(scope, GIVEN, payload, now=now))

    def _find_unrecorded(self) -> dict[FieldKey, str]:
        pending = dict(self.saved)
        for _, _, record in self._iter_records(backwards=True) if pending else ():
            for key, hashed in decode_given(record.given or {}):
                if pending.get(key) == hashed:
                    del pending[key]
            if not pending:
                break
        return pending


class _Index:
    """The given values by the position of the last record that has them."""

    def __init__(
        self, records: Iterator[tuple[str, Header, InstanceFields]], unrecorded: InstanceFields | None
    ) -> None:
        self.positions: dict[str, int] = defaultdict(int)
        self.earlier = EarlierValues()
        self._latest: dict[tuple[FieldKey, str], int] = {}
        position = 0
        for position, (call, header, record) in enumerate(records):
            self.positions[call] = position
            if record.given is None:
                self.earlier.add(position, header, record)
            self._add(position, record)
        if unrecorded:
            self._add(position + 1, unrecorded)

    def _add(self, position: int, record: InstanceFields) -> None:
        self._latest.update(dict.fromkeys(decode_given(record.given or {}), position))

    def is_given_after(self, call: str, key: FieldKey, hashed: str) -> bool:
        return self._latest.get((key, hashed), -1) > self.positions[call]
