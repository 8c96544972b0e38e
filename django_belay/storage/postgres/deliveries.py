"""Deliver signals and wake waiting jobs as part of a state transition (§8.1)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from django_belay.contract import names
from django_belay.contract.job import JSON
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Transaction


@dataclass(slots=True, frozen=True)
class Delivery:
    """A signal to put into a scope."""

    scope: str
    name: str
    payload: JSON

    @classmethod
    def for_parent(cls, parent_id: int) -> Delivery:
        """Return the signal, with an empty payload, that notifies a parent of a finished child (§8.4)."""
        return cls(names.job_scope(parent_id), names.CHILDREN_SIGNAL, {})


def deliver(
    transaction: Transaction, deliveries: Sequence[Delivery], *, now: datetime
) -> list[tuple[int, str]]:
    """Store signals and return the ID and queue of each job woken. The caller must hold the scope locks."""
    rows = transaction.run(
        "deliver_signals",
        {
            "scopes": [delivery.scope for delivery in deliveries],
            "names": [delivery.name for delivery in deliveries],
            "payloads": [json_text(delivery.payload) for delivery in deliveries],
            "job_ids": [names.parse_job_scope(delivery.scope) for delivery in deliveries],
            "workflow_ids": [names.parse_workflow_scope(delivery.scope) for delivery in deliveries],
            "now": now,
        },
    )
    return [(job_id, queue) for job_id, queue in rows]
