"""Renewing leases (§6)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from django_belay.contract.job import Lease
from django_belay.storage.base import ClaimRound, Renewal
from django_belay.storage.postgres.session import Session


def find_claimed(session: Session, rounds: Sequence[ClaimRound]) -> list[Lease]:
    """What these rounds took and nobody has renewed since."""
    if not rounds:
        return []
    rows = session.run(
        "find_claimed",
        {"untils": [one.lease_until for one in rounds], "names": [one.leased_by for one in rounds]},
    )
    return [
        Lease(
            job_id=job_id, attempt=attempt, leased_by=leased_by, workflow_id=workflow_id, parent_id=parent_id
        )
        for job_id, attempt, leased_by, workflow_id, parent_id in rows
    ]


def renew(session: Session, leases: Sequence[Lease], *, until: datetime) -> Renewal:
    """Renew leases without waiting for locks.

    The renewal of a locked row is recorded outside the row. Otherwise a sweeper could reclaim the job
    between the release of a long-held lock and the next renewal.

    Contract: §6; rules 15, 16, 19.
    """
    if not leases:
        return Renewal(renewed=frozenset(), lost=frozenset())
    rows = session.run(
        "renew_leases",
        {
            "ids": [lease.job_id for lease in leases],
            "leases": [lease.leased_by for lease in leases],
            "until": until,
        },
    )
    locked = sorted(
        {(job_id, leased_by) for job_id, leased_by, renewed, ours in rows if ours and not renewed}
    )
    if locked:
        ids, holders = zip(*locked, strict=True)
        session.run("extend_locked_leases", {"ids": list(ids), "leases": list(holders), "until": until})
    return Renewal(
        renewed=frozenset((job_id, leased_by) for job_id, leased_by, renewed, _ in rows if renewed),
        lost=frozenset(
            (job_id, leased_by) for job_id, leased_by, renewed, ours in rows if not renewed and not ours
        ),
    )
