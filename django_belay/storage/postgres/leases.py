"""Renewing leases (§6)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from django_belay.contract.job import Lease
from django_belay.storage.base import ClaimRound, Renewal
from django_belay.storage.postgres.session import StoreMixin


class LeaseMixin(StoreMixin):
    def find_claimed(self, rounds: Sequence[ClaimRound]) -> list[Lease]:
        if not rounds:
            return []
        rows = self.session.run(
            "find_claimed",
            {
                "untils": [round_.lease_until for round_ in rounds],
                "names": [round_.leased_by for round_ in rounds],
            },
        )
        return [
            Lease(
                job_id=job_id,
                attempt=attempt,
                leased_by=leased_by,
                workflow_id=workflow_id,
                parent_id=parent_id,
            )
            for job_id, attempt, leased_by, workflow_id, parent_id in rows
        ]

    def renew_leases(self, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        if not leases:
            return Renewal(renewed=frozenset(), lost=frozenset())
        rows = self.session.run(
            "renew_leases",
            {
                "ids": [lease.job_id for lease in leases],
                "leases": [lease.leased_by for lease in leases],
                "until": until,
            },
        )
        locked = sorted(
            {(job_id, leased_by) for job_id, leased_by, renewed, is_held in rows if is_held and not renewed}
        )
        if locked:
            # Record the renewal outside the locked row. Otherwise a sweeper could reclaim the job between
            # the release of a long-held lock and the next renewal.
            ids, holders = zip(*locked, strict=True)
            self.session.run(
                "extend_locked_leases", {"ids": list(ids), "leases": list(holders), "until": until}
            )
        return Renewal(
            renewed=frozenset((job_id, leased_by) for job_id, leased_by, renewed, _ in rows if renewed),
            lost=frozenset(
                (job_id, leased_by)
                for job_id, leased_by, renewed, is_held in rows
                if not renewed and not is_held
            ),
        )
