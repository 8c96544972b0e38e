"""The append-only event stream of a job (§3)."""

from __future__ import annotations

from datetime import datetime

from django_belay.contract.job import JSON, Event
from django_belay.exceptions import Contended, JobNotFound
from django_belay.storage.postgres.pins import PinMixin
from django_belay.storage.postgres.rows import json_text

# An append is retried when a concurrent append to the same job takes its sequence number.
MAX_TRIES = 100


class EventMixin(PinMixin):
    def append_event(self, job_id: int, payload: JSON, *, now: datetime) -> int:
        params = {**self._pin(job_id).params, "payload": json_text(payload), "now": now}
        for _ in range(MAX_TRIES):
            rows = self.session.run("append_event", params)
            if not rows:
                raise JobNotFound(job_id)
            if rows[0][0] is not None:
                return int(rows[0][0])
        raise Contended(
            f"Could not append an event to job {job_id} after {MAX_TRIES} conflicts with concurrent appends."
        )

    def list_events(self, job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]:
        rows = self.session.run("list_events", {**self._pin(job_id).params, "after": after, "limit": limit})
        return [Event(job_id=row[0], seq=row[1], payload=row[2], inserted_at=row[3]) for row in rows]
