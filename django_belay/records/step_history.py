"""The records that tie steps to the calls that made them. Only this SDK writes and reads them.

The contract identifies a step by its name alone (§8.2). A ``@step`` result, and a reserved step that describes a call,
is stored as ``{"$call": header, "value": value}``, where the header says which call the record belongs to.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Step
from django_belay.contract.names import is_reserved
from django_belay.records.reserved import (
    AWAIT,
    CLEAR,
    COST,
    FAILED,
    HEADER_MARKER,
    NESTED,
    RETRY,
    SLEEP,
    SNOOZED,
    SPAWN,
    TRANSACTION,
    TRY,
)
from django_belay.utils.masking import mask_secrets

_HEADER_START: Final = b'{"%b":{' % HEADER_MARKER.encode()
_DURATION: Final = re.compile(re.escape(_HEADER_START) + rb'"ms":([0-9]{1,12}),')
_RULES: Final = re.compile(
    re.escape(_HEADER_START) + rb'(?:"ms":[0-9]+,)?"v":[0-9]+(?:,"rules":"([a-z+]+)")?'
)
#: The number of bytes at the start of a value that ``read_duration()`` needs.
DURATION_BYTES: Final = 32
_MAX_PATH_LENGTH: Final = 255
#: The version of the matching rules. The headers of version 1 do not state it, releases up to 1.5 wrote 2, and 2.0 wrote 3.
VERSION: Final = 4


@dataclass(slots=True)  # Freezing it or requiring keywords would slow down every step.
class Header:
    """The call that a record belongs to.

    Attributes:
        parents: The names of the steps that the record is part of, outermost first.
        call: The name of the ``@step`` call or concurrent task, if the record describes one.
        position: The place of that call in its caller's sequence of ``@step`` calls.
        batch: If the call was made before earlier ones had started, as in ``gather()``, the number of the first.
        arguments: The fingerprint of each argument of a step. That of a ``ctx.step()`` has no ``call``.
        hashes: For each argument with data that its fingerprint leaves out, the hashes of that data by name.
        argument_effects: What the step did to each argument that it changed or read from, other than ``changes``.
        instances: For a call with new model instances, their ``InstanceFields``.
        changes: The patches of the containers in the arguments. See ``argument_watch.py``.
        has_read_key: Whether the step read its idempotency key. It is false only if the key was recorded in advance.
            Releases before 1.4 don't store it.
        observed: For a record that was written after the job observed its outcome: the name of the record that
            preceded the outcome, and a number that orders the outcomes after that record.
        holds_place: Whether this marker gives the position of the step in ``parents``, whose own record commits
            later. The job observes that step after its last such marker.
        types: The types that JSON changes in a ``@step`` call's result. Only ``value_types.py`` reads them.
        duration_ms: How long the step's function ran. It is stored first, to be read without the value.
        schema: With django-tenants, the schema in which the step was called. Releases before 3.0 don't store it.
        version: The version of the matching rules that wrote the record.
        unversioned_hashes: What earlier releases stored instead of ``hashes``.
    """

    parents: tuple[str, ...] = ()
    call: str = ""
    position: str = ""
    batch: int = 0
    arguments: Mapping[str, str] | None = None
    hashes: Mapping[str, Mapping[str, str]] | None = None
    argument_effects: Mapping[str, Mapping[str, Any]] | None = None
    instances: Any = None
    changes: Any = None
    has_read_key: bool | None = None
    observed: tuple[str, int] | None = None
    holds_place: bool = False
    types: Any = None
    duration_ms: int | None = None
    version: int = VERSION
    unversioned_hashes: Mapping[str, list[str]] | None = None
    schema: str | None = None

    def wrap(self, value: Any) -> dict[str, Any]:
        """Return the data to store for ``value``."""
        fields: dict[str, Any] = {} if self.duration_ms is None else {"ms": self.duration_ms}
        fields["v"] = self.version
        if self.parents:
            fields["in"] = list(self.parents)
        if self.call:
            fields["name"] = self.call
        if self.position:
            fields["at"] = self.position
        if self.batch:
            fields["with"] = self.batch
        if self.arguments is not None:
            fields["args"] = self.arguments
        if self.hashes:
            fields["hashes"] = self.hashes
        if self.argument_effects:
            fields["did"] = self.argument_effects
        if self.instances is not None:
            fields["new"] = self.instances
        if self.changes:
            fields["changes"] = self.changes
        if self.has_read_key is not None:
            fields["keyed"] = self.has_read_key
        if self.observed:
            fields["after"] = list(self.observed)
        if self.holds_place:
            fields["place"] = True
        if self.types:
            fields["types"] = self.types
        if self.schema:
            fields["schema"] = self.schema
        return {HEADER_MARKER: fields, "value": value}


class CallName(NamedTuple):
    """The parts of a numbered call's name. ``checkout#1/charge#2`` is call 2 in the sequence ``checkout#1``.

    If ``join_path()`` has shortened the name, ``path`` is a hash, and only the call's header has its real position.
    """

    path: str
    step: str
    number: int

    @classmethod
    def parse(cls, name: str) -> CallName:
        """Split a name. One without a number, such as that of a ``ctx.step()`` call, gets 0."""
        head, _, number = name.rpartition("#")
        path, _, step = head.rpartition("/")
        return cls(path, step, int(number) if number.isdecimal() else 0)

    @property
    def position(self) -> str:
        return f"{self.path}#{self.number}"


def split_position(position: str) -> tuple[str, int]:
    """Return the path and the number in a ``Header.position``."""
    path, _, number = position.rpartition("#")
    return path, int(number)


def unwrap(data: JSON) -> JSON:
    """Return a decoded step value without its header, if it has one."""
    is_wrapped = isinstance(data, dict) and len(data) == 2 and HEADER_MARKER in data
    return data.get("value", data) if is_wrapped else data


def plain_value(name: str, data: JSON) -> JSON:
    """Return a decoded value without its header. Reduce a stored exception to its type and masked message."""
    value = unwrap(data)
    match value:
        case {"error": {"type": kind, "message": str(message)}} if name.startswith((FAILED, RETRY)):
            shown = {key: item for key, item in value.items() if key != "cause"}
            return {**shown, "type": kind, "error": mask_secrets(message)}
    return value


def read_value(step: Step) -> JSON:
    return unwrap(envelope.decode(step.value))


def read_header(step: Step) -> Header | None:
    if step.value is None or not step.value.startswith(_HEADER_START):
        return None
    fields = envelope.decode(step.value)[HEADER_MARKER]
    return Header(
        parents=tuple(fields.get("in", ())),
        call=fields.get("name", ""),
        position=fields.get("at", ""),
        batch=fields.get("with", 0),
        arguments=fields.get("args", fields.get("restored_args")),  # Releases up to 1.5 use both.
        instances=fields.get("new"),
        changes=fields.get("changes"),
        has_read_key=fields.get("keyed"),
        hashes=fields.get("hashes"),
        unversioned_hashes=fields.get("data"),
        argument_effects=fields.get("did"),
        observed=tuple(fields["after"]) if "after" in fields else None,
        holds_place="place" in fields,
        version=fields.get("v", 1),
        schema=fields.get("schema"),
    )


def read_duration(start: bytes) -> timedelta | None:
    """Return how long a ``@step`` call ran, from the start of its stored value. Earlier releases don't store that."""
    match = _DURATION.match(start)
    return timedelta(milliseconds=int(match[1])) if match else None


def read_header_rules(value: bytes) -> str | None:
    """Return the rules that follow the version in a stored value's header. See ``run_rules``."""
    match = _RULES.match(value)
    return match[1].decode() if match and match[1] else None


def add_header_rules(value: bytes, rules: str) -> bytes:
    """Return a stored value with rules in its header, or unchanged if it has no header or no room for them."""
    match, field = _RULES.match(value), b',"rules":"%b"' % rules.encode()
    if match is None or match[1] or len(value) + len(field) > envelope.MAX_STEP_BYTES:
        return value
    return match[0] + field + value[match.end() :]


def described_steps(step: Step) -> Iterator[str]:
    """Yield the names of the records that a step's header applies to: its own and any that it links to."""
    yield step.name
    if step.name.startswith(NESTED):
        yield read_value(step)["step"]


def find_marked_step(record: str) -> str | None:
    """Return the step that a cost or transaction marker belongs to. That step has returned, but may not be recorded."""
    return record.partition(":")[2].rpartition(":")[0] if record.startswith((COST, TRANSACTION)) else None


def clear_step(name: str, occurrence: int) -> str:
    """Return the name of the reserved step that records a cleared signal."""
    return f"{CLEAR}{name}:{occurrence}"


def await_step(name: str, occurrence: int) -> str:
    """Return the name of the reserved step that records the result of a job's nth wait for a signal."""
    return f"{AWAIT}{name}:{occurrence}"


def await_until_step(name: str, occurrence: int) -> str:
    """Return the name of the reserved step that records the deadline of a job's nth wait for a signal."""
    return f"{AWAIT}{name}:{occurrence}:until"


def without_until(step: str) -> str:
    """Return the name that both records of a wait share. Other names are unchanged."""
    return step.removesuffix(":until") if step.startswith(AWAIT) else step


def name_try(step: str, number: int) -> str:
    """Return the name of a ``ctx.step()`` call that follows ``number - 1`` handled failures of the same name."""
    return step if number == 1 else f"{step}{TRY}{number}"


def without_try(call: str) -> str:
    """Return the name that a call's result is stored under."""
    step, marker, number = call.rpartition(TRY)
    return step if marker and number.isdecimal() else call


def join_path(parent: str, name: str) -> str:
    """Return the name of a call inside ``parent``. A long name is shortened with a hash."""
    if not parent:
        return name
    path = f"{parent}/{name}"
    if len(path) <= _MAX_PATH_LENGTH:
        return path
    return f"{hashlib.sha256(path.encode()).hexdigest()[:16]}/{name[-200:]}"


def find_foreign_step(steps: Iterable[Step]) -> Step | None:
    """Return the first reserved step that the Elixir SDK recorded. Its value must not be interpreted (§2)."""
    return next(
        (step for step in steps if is_reserved(step.name) and envelope.is_etf(step.value or b"")), None
    )


def has_progressed(records: Iterable[Step], *, since: datetime) -> bool:
    """Return whether a job has finished a step or begun to wait after a time. A new record has no time yet."""
    return any(
        (not is_reserved(record.name) or record.name.startswith((SLEEP, AWAIT, SPAWN, SNOOZED)))
        and (record.inserted_at is None or record.inserted_at > since)
        for record in records
    )
