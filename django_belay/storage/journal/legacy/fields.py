"""Send and store newer fields in a form that an older journal owner accepts."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from django_belay.contract.admission import Rate
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import ANY_SIGNAL, Awaiting, Snoozed

#: Fields that released versions do not know. See ``encode_wait()`` and ``claim_sliced()``.
#: ``is_declined`` is not sent at all, because no owner needs it.
SENT_SEPARATELY: Final = frozenset(
    {(Awaiting, "others"), (Rate, "strict"), (Rate, "per_key"), (Snoozed, "is_declined")}
)
#: An older journal owner resumes a job that waits for several signals after this long.
_POLL_INTERVAL: Final = timedelta(seconds=5)


def encode_wait(encode: Callable[[Awaiting], Any], wait: Awaiting) -> Any:
    """Pack a wait for several signals into a short wait for one that nobody sends, so that the job can poll."""
    if wait.others:
        packed = json.dumps([encode(one) for one in (wait, *wait.others)])
        poll_at = datetime.now(UTC) + _POLL_INTERVAL
        deadline = min(wait.deadline or poll_at, poll_at)
        wait = Awaiting(scope=ANY_SIGNAL, name=ANY_SIGNAL, read_scopes=(packed,), deadline=deadline)
    return encode(wait)


def decode_wait(decode: Callable[[Any], Awaiting], error: type[Exception], data: Any) -> Awaiting:
    wait = decode(data)
    if wait.name != ANY_SIGNAL:
        return wait
    try:
        first, *others = map(decode, json.loads("".join(wait.read_scopes)))
    except (TypeError, ValueError, RecursionError):
        raise error("Awaiting: expected a list of waits") from None
    return replace(first, others=tuple(others))


def build_wake_up(job_id: int) -> tuple[str, str, Any]:
    """Return the signal that makes an older owner wake a job whose list of waits it cannot read."""
    return job_scope(job_id), ANY_SIGNAL, {}
