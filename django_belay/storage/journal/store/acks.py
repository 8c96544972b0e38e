"""The end of a run: fenced acks (§7, rules 15, 21, 22)."""

from __future__ import annotations

from collections.abc import Sequence

from django_belay.contract.envelope import MAX_JOURNAL_RESULT_BYTES
from django_belay.contract.fence import is_held
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Awaiting, Succeeded, apply_outcome
from django_belay.exceptions import PayloadTooLarge
from django_belay.storage.base import Ack, AckResult, Applied, Stale

from . import transitions
from .insert import Inserter
from .row import Row
from .transaction import Unit


def lone_successes(acks: Sequence[Ack]) -> list[int]:
    """Which of these change their own row and nothing else, by place: one unit may end them all.

    It is told by the request alone, so that the same one, sent again, is cut in the same parts. Such an end
    needs no answer in the journal: its token tells it (:func:`find_written`).

    Contract: §7; rule 21.
    """
    seen: set[int] = set()
    places = []
    for place, one in enumerate(acks):
        lease = one.lease
        is_lone = lease.workflow_id is None and lease.parent_id is None and not one.enqueue
        if is_lone and type(one.outcome) is Succeeded and lease.job_id not in seen:
            places.append(place)
        seen.add(lease.job_id)
    return places


def ack(unit: Unit, one: Ack) -> AckResult:
    """Fenced terminal or park write, settlement, parent told, follow-ups inserted: one unit.

    Raises:
        PayloadTooLarge: The result; the run still stands.

    Contract: §7; rules 6, 15, 22.
    """
    job_id = one.lease.job_id
    row = unit.view.open.get(job_id)
    if row is None or not is_fenced(row, one.lease):
        return Stale(job_id)
    outcome = one.outcome
    if type(outcome) is Succeeded:
        _check_result(job_id, outcome.result or b"")
    is_there = isinstance(outcome, Awaiting) and transitions.is_signal_there(unit, outcome)
    cancel = row["cancel_requested"]
    changes = apply_outcome(outcome, now=unit.now, cancel_requested=cancel, signal_present=is_there)
    transitions.change(unit, row, changes)
    if row["workflow_id"] is not None or row["parent_id"] is not None:
        transitions.conclude(unit)
    if one.enqueue:
        Inserter(unit).insert(one.enqueue)
    return Applied(job_id, unit.rows[job_id]["state"])


def _check_result(job_id: int, result: bytes) -> None:
    limit = MAX_JOURNAL_RESULT_BYTES
    if len(result) > limit:
        what, ceiling = f"the result of job {job_id}", "the journal's ceiling"
        raise PayloadTooLarge(what, size=len(result), limit=limit, setting=ceiling)


def find_written(unit: Unit, one: Ack) -> Applied | None:
    """The answer to an end that this very lease has written before; ``None`` where it has not.

    The attempt is the token: only its holder could bring the job from there to where it is.
    """
    row = unit.find(one.lease.job_id)
    if row is None or isinstance(one.outcome, Awaiting):
        return None
    changes = apply_outcome(one.outcome, now=unit.now, cancel_requested=row["cancel_requested"])
    is_so = row["state"] == changes.state and row["attempt"] == one.lease.attempt + changes.attempt_delta
    return Applied(row["id"], row["state"]) if is_so else None


def is_fenced(row: Row, lease: Lease) -> bool:
    """Whether the row is still held under the lease (§7, rule 15)."""
    return is_held(lease, state=row["state"], attempt=row["attempt"], leased_by=row["leased_by"])
