"""Read and write what a job has stored about the fields of its new model instances."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from django_belay.contract.encryption import decrypt, encrypt, is_encrypted
from django_belay.contract.job import Job, Step
from django_belay.contract.names import job_scope
from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import InvalidInput
from django_belay.records.crashes import has_died
from django_belay.records.instance_fields import MAX_FIELD_BYTES, FieldKey, InstanceFields, encode_given
from django_belay.records.reserved import GIVEN, ORIGIN_KEY, RETRY, SAVED
from django_belay.records.step_history import Header, read_header, read_value


class CallRecord(NamedTuple):
    call: str
    header: Header
    fields: InstanceFields
    is_finished: bool


class FieldRecords:
    """The fields in a job's step history, and the signal with the values that no call has recorded."""

    def __init__(self, job: Job, run: Run, services: Services, steps: Steps) -> None:
        self._job, self._run, self._services, self._steps = job, run, services, steps

    @property
    def may_be_incomplete(self) -> bool:
        """Whether an attempt died and so could store nothing, or the job is a fork, which lacks later records."""
        errors = self._job.errors if isinstance(self._job.errors, list) else []
        return any(map(has_died, errors)) or ORIGIN_KEY in self._job.meta

    def load(self, stored: Any) -> InstanceFields | None:
        if not is_encrypted(stored):
            return InstanceFields.loads(stored) if stored else None
        try:
            return InstanceFields.loads(decrypt(stored, self._services.options.encryption_keys))
        except InvalidInput:  # The key has been retired.
            return None

    def iter_calls(self, *, backwards: bool = False) -> Iterator[CallRecord]:
        steps = list(self._steps.history.steps.values())
        return filter(None, map(self._read, reversed(steps) if backwards else steps))

    def _read(self, step: Step) -> CallRecord | None:
        header = read_header(step)
        if header is None:
            return None
        is_in_value = step.name.startswith(SAVED) and header.arguments is None  # As in 1.5 and earlier.
        record = self.load(read_value(step) if is_in_value else header.instances)
        if record is None:
            return None
        return CallRecord(header.call or header.parents[-1], header, record, not step.name.startswith(RETRY))

    def read_unrecorded(self) -> InstanceFields | None:
        """Read the signal. This blocks."""
        scope, storage = job_scope(self._job.id), self._services.storage
        with self._run.engine():
            signal = self._call_storage(lambda: storage.find_signal([scope], GIVEN))
        return self.load(signal and signal.payload)

    def write_unrecorded(self, hashes: dict[FieldKey, str]) -> None:
        """Replace the signal, unless the hashes are too large or the run can't write. This blocks."""
        given = encode_given(hashes, MAX_FIELD_BYTES)
        if given and not self._steps.is_read_only and self._services.hooks.can_write():
            # A record without ``attributes`` has the format of 1.2, which omits ``given``.
            text = InstanceFields(attributes=[], given=given).dumps()
            payload = encrypt(text.encode(), self._steps.keys) if self._steps.is_secret else text
            scope, storage, now = job_scope(self._job.id), self._services.storage, self._services.clock.now()
            with self._run.uninterrupted():
                self._call_storage(lambda: storage.write_signal(scope, GIVEN, payload, now=now))

    def _call_storage[T](self, operation: Callable[[], T]) -> T:
        def call() -> T:
            with self._services.gate:
                return operation()

        return self._steps.retry(call)
