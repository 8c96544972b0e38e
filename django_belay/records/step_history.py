"""The records that tie steps to the calls that made them. Only this SDK writes and reads them.

The contract identifies a step by its name alone (§8.2). A ``@step`` result, and each reserved step named here,
is stored as ``{"$call": header, "value": value}``, where the header says which call the record belongs to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Step
from django_belay.records.cleanup import CLEANUP
from django_belay.utils.masking import mask_secrets

#: A ``@step`` call or a concurrent task that has started to make durable calls of its own.
STARTED: Final = "$started:"
#: A link from a ``ctx`` call inside a step to its record. The value has the record's ``step`` and ``number``.
NESTED: Final = "$nested:"
#: A ``@step`` call's ``error`` that the job caught, or the time (``cancelled_after``) at which it cancelled it.
FAILED: Final = "$failed:"
#: A failed attempt of a ``@step`` call, with its ``error`` and the end of its backoff (``until``).
RETRY: Final = "$retry:"
#: A cost that is not stored with its step's value. The suffix is a number, or ``pending`` if the cost function
#: failed and ``late`` once a retry has charged it.
COST: Final = "$cost:"
#: Marks a free step that ran in a transaction, so that a later run can tell that it was rolled back.
TRANSACTION: Final = "$transaction:"
#: The result of ``patched()``.
PATCH: Final = "$patch:"
#: A fork's copy of the outcome of one of the original job's children.
CHILD: Final = "$child:"
#: The failures among the child jobs of one wait, if the job continued after them.
CHILD_FAILURES: Final = "$children:"
#: The end of a sleep or of a wait for child jobs, if it had to be ordered among other outcomes.
WOKE: Final = "$woke:"
#: The results of the enqueues, events, published values and messages since the job's last durable call.
EFFECTS: Final = "$effects:"
#: A message that a cancelled task had received, and that was returned to the queue.
RETURNED: Final = "$returned:"
#: Not a record: the prefix of the unique key that a job gives to a job that it enqueues.
ENQUEUED: Final = "$enqueue:"
#: A link from a ``ctx.call()`` to its spawn, with a digest of the child job's ``input``.
CALLED: Final = f"{NESTED}$call:"
#: A marker that only earlier releases wrote, for a signal wait beside a concurrent sleep.
EARLY_WAKE: Final = "$wake:"
#: The prefixes of the records that ``handle.steps()`` and the admin omit.
HIDDEN: Final = (
    CLEANUP,
    STARTED,
    NESTED,
    TRANSACTION,
    CHILD,
    CHILD_FAILURES,
    WOKE,
    EFFECTS,
    RETURNED,
    EARLY_WAKE,
)

_MAX_PATH_LENGTH: Final = 255


@dataclass(slots=True, kw_only=True)  # Freezing it would slow down every step.
class Header:
    """The call that a record belongs to.

    Attributes:
        parents: The names of the steps that the record is part of, outermost first.
        call: The name of the ``@step`` call or concurrent task, if the record describes one.
        position: The place of that call in its caller's sequence of ``@step`` calls.
        arguments: The fingerprint of each argument of a ``@step`` call.
        observed: For a record that was written after the job observed its outcome: the name of the record that
            preceded the outcome, and a number that orders the outcomes after that record.
    """

    parents: tuple[str, ...] = ()
    call: str = ""
    position: str = ""
    arguments: Mapping[str, str] | None = None
    observed: tuple[str, int] | None = None

    def wrap(self, value: Any) -> dict[str, Any]:
        """Return the data to store for ``value``."""
        fields: dict[str, Any] = {"in": list(self.parents)} if self.parents else {}
        if self.call:
            fields["name"] = self.call
        if self.position:
            fields["at"] = self.position
        if self.arguments is not None:
            fields["args"] = self.arguments
        if self.observed:
            fields["after"] = list(self.observed)
        return {"$call": fields, "value": value}


def unwrap(data: JSON) -> JSON:
    """Return a decoded step value without its header, if it has one."""
    return data["value"] if isinstance(data, dict) and data.keys() == {"$call", "value"} else data


def plain_value(name: str, data: JSON) -> JSON:
    """Return a decoded value without its header. Reduce a stored exception to its type and masked message."""
    match value := unwrap(data):
        case {"error": {"type": kind, "message": str(message)}} if name.startswith((FAILED, RETRY)):
            return {**value, "type": kind, "error": mask_secrets(message)}
    return value


def read_value(step: Step) -> JSON:
    return unwrap(envelope.decode(step.value))


def read_header(step: Step) -> Header | None:
    if step.value is None or step.value[:10] != b'{"$call":{':
        return None
    fields = envelope.decode(step.value)["$call"]
    return Header(
        parents=tuple(fields.get("in", ())),
        call=fields.get("name", ""),
        position=fields.get("at", ""),
        arguments=fields.get("args"),
        observed=tuple(fields["after"]) if "after" in fields else None,
    )


def described_steps(step: Step) -> Iterator[str]:
    """Yield the names of the records that a step's header applies to: its own and any that it links to."""
    yield step.name
    if step.name.startswith(NESTED):
        yield read_value(step)["step"]


def join_path(parent: str, name: str) -> str:
    """Return the name of a call inside ``parent``. A long name is shortened with a hash."""
    if not parent:
        return name
    path = f"{parent}/{name}"
    if len(path) <= _MAX_PATH_LENGTH:
        return path
    return f"{hashlib.sha256(path.encode()).hexdigest()[:16]}/{name[-200:]}"
