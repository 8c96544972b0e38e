"""The positions of dataclass fields in outbox rows, stored responses and RPC calls.

A stored value is a list in the order given here, whatever the order in its class. Fields that were added later
are left off the end while they have their defaults. Old rows therefore stay readable, and an earlier release can
read every value that doesn't use a newer field.
"""

from __future__ import annotations

from dataclasses import MISSING, Field, fields
from functools import cache
from typing import Any, Final, NamedTuple

from django_belay.contract import actions
from django_belay.contract.job import NewJob, RunStatus
from django_belay.records.messages import Inbox
from django_belay.storage.base import Applied, Controlled, Inserted, NewStep, Stale, StepWritten, writes
from django_belay.storage.journal.legacy.fields import SENT_SEPARATELY

#: The original fields of each stored class and, after "+", the added ones. Only append, and only after "+".
STORED_FIELDS: Final[dict[type, str]] = {
    writes.Entry: "sender request write",
    writes.Answer: "job_id call value",
    writes.CancelWorkflow: "workflow_id action keep",
    writes.ClearSignal: "target name",
    writes.Control: "target action",
    writes.Enqueue: "jobs workflow_id history is_key_optional ids",
    writes.PutSignal: "target name payload",
    writes.RecordStep: "job_id step ancestor_ids",
    writes.RetryWorkflow: "workflow_id cancelled",
    writes.Send: "target start message_id payload is_keyed",
    actions.Cancel: "reason tree + interrupt",
    actions.Dismiss: "",
    actions.Erase: "",
    actions.Freeze: "",
    actions.Move: "queue priority",
    actions.Reschedule: "ready_at",
    actions.Retry: "usd_micros tokens include_children + force",
    actions.Unfreeze: "",
    NewJob: (
        "kind queue input meta state priority max_attempts partition_key ready_at workflow_id wf_name wf_deps "
        "wf_ignore cron_name cron_slot unique_key unique_mode parent_id budget_usd_micros budget_tokens"
    ),
    NewStep: "name value usd_micros tokens",
    # Responses.
    Applied: "job_id state",
    Controlled: "job_id state reason requested",
    Inbox: "address first_id",
    Inserted: "job_id state duplicate",
    RunStatus: "state leased_by cancel_requested budget_usd_micros budget_tokens spent_usd_micros spent_tokens",
    writes.Sent: "inbox message_id inserted",
    Stale: "job_id",
    StepWritten: "value inserted status",
}


class Layout(NamedTuple):
    """The names of a class's fields in their encoded order, and the last fields, which may be left off."""

    names: tuple[str, ...]
    added: tuple[Field[Any], ...]

    def count_needed(self, value: Any) -> int:
        """Return how many of a value's fields must be encoded."""
        count = len(self.names)
        for field in reversed(self.added):
            if getattr(value, field.name) != get_default(field):
                break
            count -= 1
        return count


@cache
def get_layout(cls: type[Any]) -> Layout:
    """Return the layout of a dataclass. One that is never stored has the order of its declaration."""
    declared = {field.name: field for field in fields(cls) if (cls, field.name) not in SENT_SEPARATELY}
    if cls not in STORED_FIELDS:
        return Layout(tuple(declared), ())
    original, _, later = STORED_FIELDS[cls].partition("+")
    names = original.split() + later.split()
    names += [name for name in declared if name not in names]
    added = tuple(declared[name] for name in names[len(original.split()) :])
    for field in added:
        if get_default(field) is MISSING:
            raise TypeError(f"{cls.__name__}.{field.name} needs a default, because stored values lack it.")
    return Layout(tuple(names), added)


def get_default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()
