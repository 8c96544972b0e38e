"""Read and write the details of a signal wait, stored in the job's row and in a reserved step.

The row has room for one signal. A job that waits for the first of several parks on ``ANY_SIGNAL``, which nobody
sends, and the same transaction stores reserved signals that describe the wait:

- ``WAIT_LIST``, in the job's scope, lists the awaited signals. It is meaningful only while the job is parked.
- A *subscription* for each signal outside the scopes of the job and its workflow lets a sender find the job.
  Delivery deletes it, unless the job is frozen.

Neither names the scopes of the job's tenant, which follow from its schema. See ``tenancy``.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from django_belay.contract import envelope
from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope, read_scopes
from django_belay.contract.outcome import Awaiting, iso
from django_belay.records.reserved import AWAIT, SUBSCRIPTIONS, TENANT_SCOPE, WAIT_LIST
from django_belay.records.tenancy import add_tenant_scopes

# The name of the step that a wait records before it first parks, with its signal and its number.
_WAIT_START = re.compile(rf"{re.escape(AWAIT)}(.*):(0|[1-9][0-9]{{0,8}}):until", re.DOTALL)


def recorded_wait(
    job_id: int,
    workflow_id: str | None,
    *,
    scope: str | None,
    name: str,
    newer_than: datetime | None,
    schema: str | None = None,
) -> Awaiting:
    """Rebuild a waiting job's ``Awaiting`` outcome from its await columns.

    Args:
        scope: The stored scope. Other SDKs may store ``None``, which means the job's own scope.
        newer_than: The result of ``latest_newer_than()``.
    """
    return Awaiting(
        scope=job_scope(job_id) if scope is None else scope,
        name=name,
        read_scopes=add_tenant_scopes(read_scopes(job_id, workflow_id, scope), schema),
        newer_than=newer_than,
    )


def subscription_scope(scope: str, name: str) -> str:
    """Return the scope of the subscriptions to a signal. Each is named after the ID of its job."""
    return f"{SUBSCRIPTIONS}{scope}:{name}"


def describe_wait(job_id: int, workflow_id: str | None, wait: Awaiting) -> Iterator[tuple[str, str, JSON]]:
    """Yield the scope, name and payload of each reserved signal that stores a wait for several signals."""
    yield job_scope(job_id), WAIT_LIST, encode_wait_list(wait)
    own = read_scopes(job_id, workflow_id)
    scopes = {subscription_scope(scope, name) for scope, name, _ in _list_stored(wait) if scope not in own}
    yield from ((scope, str(job_id), {}) for scope in sorted(scopes))


def _list_stored(wait: Awaiting) -> list[tuple[str, str, datetime | None]]:
    return [signal for signal in wait.list_signals() if not signal[0].startswith(TENANT_SCOPE)]


def encode_wait_list(wait: Awaiting) -> dict[str, JSON]:
    """Return the payload of ``WAIT_LIST``, which maps each name to a list of ``[scope, newer_than]``."""
    payload: dict[str, JSON] = {}
    for scope, name, newer_than in _list_stored(wait):
        payload.setdefault(name, []).append([scope, newer_than and iso(newer_than)])
    return payload


def decode_wait_list(payload: JSON, schema: str | None = None) -> Awaiting | None:
    """Rebuild a wait from the payload of ``WAIT_LIST``, or return ``None`` if there is none.

    Another SDK may prune the list. Such a job must be woken, so that it stores the list again.
    """
    waits = tuple(
        Awaiting(scope=scope, name=name, read_scopes=(), newer_than=parse_utc_timestamp(newer_than))
        for name, entries in (payload or {}).items()
        for stored, newer_than in entries
        for scope in add_tenant_scopes([stored], schema)
    )
    return replace(waits[0], others=waits) if waits else None


def wait_record(*, until: datetime | None, newer_than: datetime | None = None) -> dict[str, JSON]:
    """Return the step value to record before a wait suspends the job for the first time."""
    return {
        "until": None if until is None else iso(until),
        "newer_than": None if newer_than is None else iso(newer_than),
    }


def latest_newer_than(name: str, steps: Iterable[tuple[str, bytes | None]]) -> datetime | None:
    """Return the time after which a signal must be sent to end the job's current wait for ``name``.

    ``steps`` yields the names and values of the job's recorded steps. Only the latest wait for ``name``
    counts. Return ``None`` if that wait has no such time or was recorded in another SDK's format.
    """
    starts = ((_WAIT_START.fullmatch(step), value) for step, value in steps)
    values = {int(match[2]): value for match, value in starts if match and match[1] == name}
    value = values[max(values)] if values else None
    if value is None or value[:1] != b"{":
        return None
    record = envelope.decode_or_opaque(value)
    return parse_utc_timestamp(record.get("newer_than")) if isinstance(record, dict) else None


def is_same_time(recorded: datetime, due: datetime) -> bool:
    """Return whether a recorded time is a job's due time, which the journal stores in milliseconds."""
    return abs(recorded - due) < timedelta(milliseconds=1)


def parse_utc_timestamp(text: JSON) -> datetime | None:
    """Parse an ISO 8601 timestamp with an offset and convert it to UTC. Return ``None`` if it is invalid."""
    try:
        timestamp = datetime.fromisoformat(text)
        return timestamp.astimezone(UTC) if timestamp.tzinfo is not None else None
    except TypeError, ValueError, OverflowError:  # Conversion to UTC can overflow in years 1 and 9999.
        return None
