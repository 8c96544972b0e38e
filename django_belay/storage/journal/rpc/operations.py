"""The allow-list of store methods that clients may call on the journal owner."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, get_type_hints

from django_belay.storage.base import Storage
from django_belay.storage.journal.store.store import JournalStore

from .codec import Codec, DecodeError, build_codec

#: Storage members that the client implements locally or in terms of other operations.
LOCAL: Final = frozenset(
    {
        "ack_and_claim",
        "atomic_step",
        "capabilities",
        "close",
        "insert_jobs",
        "list_jobs",
        "listener",
        "pinned_to",
        "reclaim_expired",
    }
)
#: Operations that aren't part of the Storage protocol.
JOURNAL_ONLY: Final[tuple[Callable[..., Any], ...]] = (
    JournalStore.adopt_leases,
    JournalStore.durable_sequence,
    JournalStore.find_expired,
    JournalStore.insert_fork,
    JournalStore.insert_marked,
    JournalStore.insert_members,
    JournalStore.insert_reserved,
    JournalStore.scan_jobs,
    JournalStore.reclaim,
    JournalStore.reserve_ids,
    JournalStore.succeed_and_claim,
)
#: Methods whose wire name differs from their Python name. Released versions depend on the wire names.
WIRE_NAMES: Final = {
    "child_outcomes": "child_ends",
    "get_run_status": "get_standing",
    "get_short_histories": "get_short_journals",
    "heartbeat": "beat",
    "release": "hand_back",
    "scan_jobs": "look_at_jobs",
    "stats": "facts",
}
#: The wire names of read-only operations, which are executed again when resent.
READ_ONLY: Final = frozenset(
    {
        "check_schema", "child_ends", "children", "durable_sequence", "facts", "find_by_unique_key",
        "find_claimed", "find_expired", "find_signal", "find_spawned", "find_step", "get_job",
        "get_run_statuses",
        "get_short_journals", "get_standing", "get_steps", "has_incomplete_child", "has_open_member",
        "has_retry_ahead", "last_cron_slots", "list_crons", "list_events", "list_nodes", "list_queues",
        "list_signals", "look_at_jobs", "queue_stats", "read_clock", "workflow_jobs", "workflow_states",
    }
)  # fmt: skip

#: The wire names of writes that are safe to execute twice. They detect their earlier effects or act only on
#: the current state. Jobs from a claim whose response was lost are reclaimed when their leases expire.
REPEATABLE: Final = frozenset(
    {
        "adopt_leases", "beat", "claim", "claim_limited", "insert_fork", "insert_members", "insert_reserved",
        "prune_jobs", "prune_nodes", "prune_rate", "prune_signals", "reclaim", "register_waiter",
        "renew_leases", "reserve_ids", "resettle_parents", "resettle_signals", "resettle_workflows",
    }
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter of an operation."""

    name: str
    codec: Codec
    default: Any


@dataclass(frozen=True, slots=True)
class Operation:
    """An RPC operation, with the codecs for its arguments and result.

    Attributes:
        name: The name that is sent on the wire.
        method: The name of the ``JournalStore`` method that implements the operation.
    """

    name: str
    method: str
    parameters: tuple[Parameter, ...]
    result_codec: Codec

    @property
    def is_read_only(self) -> bool:
        return self.name in READ_ONLY

    @property
    def is_repeatable(self) -> bool:
        """Whether a new owner can safely execute the operation again without the previous response."""
        return self.name in READ_ONLY or self.name in REPEATABLE

    def encode_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
        """Encode a call's arguments in parameter order. Raise ``TypeError`` if they don't match."""
        arguments = dict(zip((parameter.name for parameter in self.parameters), args, strict=False))
        if len(args) > len(self.parameters) or arguments.keys() & kwargs.keys():
            raise TypeError(f"{self.method}() got too many arguments.")
        arguments.update(kwargs)
        encoded = []
        for parameter in self.parameters:
            value = arguments.pop(parameter.name, parameter.default)
            if value is inspect.Parameter.empty:
                raise TypeError(f"{self.method}() is missing the required argument {parameter.name!r}.")
            encoded.append(parameter.codec.to_json(value))
        if arguments:
            raise TypeError(f"{self.method}() got an unexpected keyword argument {sorted(arguments)[0]!r}.")
        return encoded

    def decode_call(self, encoded: Any) -> dict[str, Any]:
        """Decode a request's argument list into keyword arguments, or raise ``DecodeError``."""
        if type(encoded) is not list or len(encoded) != len(self.parameters):
            raise DecodeError(f"{self.name}: expected an argument list of length {len(self.parameters)}")
        arguments: dict[str, Any] = {}
        for parameter, value in zip(self.parameters, encoded, strict=True):
            try:
                arguments[parameter.name] = parameter.codec.from_json(value)
            except DecodeError as error:
                raise DecodeError(f"{self.name}: invalid argument {parameter.name!r}: {error}") from None
        return arguments


def _build_operation(name: str) -> Operation:
    method = getattr(JournalStore, name)
    where = f"JournalStore.{name}"
    hints = get_type_hints(method)
    parameters = [
        Parameter(param.name, build_codec(hints[param.name], where=f"{where}, {param.name}"), param.default)
        for param in inspect.signature(method).parameters.values()
        if param.name != "self"
    ]
    result_codec = build_codec(hints["return"], where=where, trusted=True)
    return Operation(WIRE_NAMES.get(name, name), name, tuple(parameters), result_codec)


def _list_allowed_methods() -> list[str]:
    public = (name for name in dir(Storage) if not name.startswith("_") and name not in LOCAL)
    return sorted({*public, *(method.__name__ for method in JOURNAL_ONLY)})


#: All allowed operations, by wire name.
OPERATIONS: Final = {
    operation.name: operation for operation in map(_build_operation, _list_allowed_methods())
}


def get_operation(method: Callable[..., Any]) -> Operation:
    """Return the RPC operation for a ``JournalStore`` method."""
    return OPERATIONS[WIRE_NAMES.get(method.__name__, method.__name__)]
