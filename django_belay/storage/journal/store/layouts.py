"""The positions of dataclass fields in outbox rows and stored responses.

An encoded value is a list in the order given here, whatever the order in its class. Fields that were added later
are left off the end while they have their defaults, which is also how older rows look. A class that is only sent in
RPC calls isn't listed, because both ends of a call run the same version.
"""

from dataclasses import MISSING, Field, fields
from functools import cache
from typing import Any, Final, NamedTuple

#: The original fields of each class and, after "+", the added ones. Only append, and only after "+".
#: The keys are names because some of the classes' modules import this one.
ENCODED_FIELDS: Final = {
    # Outbox rows.
    "Entry": "sender request write",
    "Answer": "job_id call value",
    "CancelWorkflow": "workflow_id action keep",
    "ClearSignal": "target name",
    "Control": "target action",
    "Enqueue": "jobs workflow_id history is_key_optional ids + replaces is_unused_id",
    "EraseUsage": "key",
    "PutCap": "key usd_micros tokens",
    "PutSignal": "target name payload",
    "RecordStep": "job_id step ancestor_ids",
    "RetryWorkflow": "workflow_id cancelled + confirm deadline",
    "Send": "target start message_id payload is_keyed",
    "Cancel": "reason tree + interrupt automatic with_parent",
    "Dismiss": "",
    "Erase": "",
    "Freeze": "",
    "Move": "queue priority",
    "Reschedule": "ready_at + keeps_waits deadline",
    "Retry": "usd_micros tokens include_children + force after_compensations confirm deadline excludes_children",
    "Unfreeze": "+ confirm deadline",
    "LimitKey": "name key schema",
    "NewDeadline": "at after if_overdue",
    "NewJob": (
        "kind queue input meta state priority max_attempts partition_key ready_at workflow_id wf_name "
        "wf_deps wf_ignore cron_name cron_slot unique_key unique_mode parent_id budget_usd_micros "
        "budget_tokens + own_kinds has_caller key_error caller_id cancelled_ids"
    ),
    "NewStep": "name value usd_micros tokens",
    # Stored responses.
    "Applied": "job_id state",
    "Controlled": "job_id state reason requested",
    "Inbox": "address first_id",
    "Inserted": "job_id state duplicate",
    "RunStatus": "state leased_by cancel_requested budget_usd_micros budget_tokens spent_usd_micros spent_tokens",
    "Sent": "inbox message_id inserted",
    "Stale": "job_id",
    "StepWritten": "value inserted status",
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
    """Return the layout of a dataclass."""
    declared = {field.name: field for field in fields(cls)}
    if cls.__name__ not in ENCODED_FIELDS:
        return Layout(tuple(declared), ())
    original, _, later = ENCODED_FIELDS[cls.__name__].partition("+")
    names = original.split() + later.split()
    names += [name for name in declared if name not in names]
    added = tuple(declared[name] for name in names[len(original.split()) :])
    for field in added:
        if get_default(field) is MISSING:
            raise TypeError(f"{cls.__name__}.{field.name} needs a default, because stored values omit it.")
    return Layout(tuple(names), added)


def get_default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()
