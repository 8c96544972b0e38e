"""The records that let an unfinished ``@step`` call keep its idempotency key when a deployment moves it.

A key is derived from the job and a *key name*. That is the call's own name, such as ``charge#1``, unless the call has
moved or another call has that key. A ``KeyRecord`` says which call has a key, and the latest one counts. It is stored
before the key is used: in the declaration of the call's undo, or else on its own.
"""

from collections.abc import Collection, Container, Iterable, Iterator
from typing import Any, Final, NamedTuple

from django_belay.contract.job import Step
from django_belay.records.reserved import CALL_KEY, UNDO
from django_belay.records.step_history import read_value

#: The field of a record's value that holds a ``KeyRecord``.
KEY_FIELD: Final = "key"
#: The field that names an earlier record, which was stored for an attempt that then did not ask for its key.
UNUSED_FIELD: Final = "unused"


class KeyRecord(NamedTuple):
    """A call and the name that its key is derived from.

    Attributes:
        path: The path of the step or task that made the call.
        digest: A hash of the job's ID, the step's name, the arguments and the number of equal calls at that path.
    """

    call: str
    key_name: str
    path: str = ""
    digest: str = ""


def read_key_record(step: Step) -> KeyRecord | None:
    fields = _read_fields(step)
    return KeyRecord(*fields[KEY_FIELD]) if KEY_FIELD in fields else None


def find_key_records(steps: Iterable[Step]) -> dict[str, KeyRecord]:
    """Return the key records in order, by their names in the step history, without those that were not used."""
    records = {}
    for step in steps:
        fields = _read_fields(step)
        if KEY_FIELD in fields:
            records[step.name] = KeyRecord(*fields[KEY_FIELD])
        elif UNUSED_FIELD in fields:
            records.pop(fields[UNUSED_FIELD], None)
    return records


def _read_fields(step: Step) -> dict[str, Any]:
    value = read_value(step) if step.name.startswith((CALL_KEY, UNDO)) else None
    return value if isinstance(value, dict) else {}


def iter_superseded(steps: Iterable[Step], calls: Collection[str], finished: Container[str]) -> Iterator[str]:
    """Yield the former names of moved calls: those without a result whose key went to another of ``calls``."""
    keys: dict[str, str] = {}
    for record in find_key_records(steps).values():
        if record.call in calls:
            keys.pop(record.call, None)  # Keep the calls in the order of their latest records.
            keys[record.call] = record.key_name
    # An earlier release may have finished a call under its former name, without recording the key again.
    holders = {keys[call]: call for call in sorted(keys, key=finished.__contains__)}
    return (call for call, key in keys.items() if holders[key] != call and call not in finished)
