"""The RPC operations that earlier releases use instead of current ones. A new action needs none."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import datetime
from typing import cast

from django_belay.contract.actions import Action, Cancel, Erase, Freeze, Move, Reschedule, Retry, Unfreeze
from django_belay.contract.job import Job
from django_belay.records.cleanup import NEEDED, Cancellation
from django_belay.storage.base import Storage
from django_belay.storage.base.control import Controlled, ControlStorage
from django_belay.storage.base.declarations import read, write


class ReleasedActions(ControlStorage):
    @write()
    def retry(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Retry(), [job_id], now=now)[0]

    @write()
    def retry_many(self, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        return self.control(Retry(), job_ids, now=now)

    @write()
    def retry_with_budget(
        self, job_id: int, *, usd_micros: int | None, tokens: int | None, now: datetime
    ) -> Controlled:
        return self.control(Retry(usd_micros=usd_micros, tokens=tokens), [job_id], now=now)[0]

    @write()
    def request_cancel(
        self, job_id: int, *, reason: str, tree: bool = False, now: datetime
    ) -> list[Controlled]:
        return self.control(Cancel(reason=reason, tree=tree), [job_id], now=now)

    @write()
    def cancel_many(self, job_ids: Sequence[int], *, reason: str, now: datetime) -> list[Controlled]:
        return self.control(Cancel(reason=reason), job_ids, now=now)

    @write()
    def reschedule(self, job_id: int, *, ready_at: datetime, now: datetime) -> Controlled:
        return self.control(Reschedule(ready_at=ready_at), [job_id], now=now)[0]

    @write()
    def move(
        self, job_id: int, *, queue: str | None = None, priority: int | None = None, now: datetime
    ) -> Controlled:
        return self.control(Move(queue=queue, priority=priority), [job_id], now=now)[0]

    @write()
    def freeze(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Freeze(), [job_id], now=now)[0]

    @write()
    def unfreeze(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Unfreeze(), [job_id], now=now)[0]

    @write()
    def erase_payload(self, job_id: int, *, now: datetime) -> Controlled:
        return self.control(Erase(), [job_id], now=now)[0]

    @read(wire_name="find_needing_cleanup")
    def find_needing_replay(self, *, since: datetime, limit: int) -> list[Job]:
        """Omit the jobs that only have compensations, because the caller would replay them."""
        storage = cast(Storage, self)
        return [
            job
            for job in storage.find_needing_cleanup(since=since, limit=sys.maxsize)
            if job.state == "cancelled"
            and storage.find_step(job.id, NEEDED)
            and not storage.find_step(job.id, Cancellation.latest(job.id, job.errors).handled_step)
        ][:limit]


def call_released_operations(
    storage: ReleasedActions, action: Action, job_ids: Sequence[int], now: datetime
) -> list[Controlled] | None:
    """Apply an action with the operations that a released journal owner knows, or return ``None``."""
    match action:
        case Retry(usd_micros=None, tokens=None, force=False, after_compensations=False):
            return storage.retry_many(job_ids, now=now)
        case Retry(usd_micros=usd, tokens=tokens, force=False, after_compensations=False):
            return [storage.retry_with_budget(pk, usd_micros=usd, tokens=tokens, now=now) for pk in job_ids]
        case Cancel(reason=reason, tree=False, interrupt=False):
            return storage.cancel_many(job_ids, reason=reason, now=now)
        case Cancel(reason=reason, interrupt=False):
            trees = (storage.request_cancel(pk, reason=reason, tree=True, now=now) for pk in job_ids)
            return [result for tree in trees for result in tree]
        case Reschedule(ready_at=ready_at):
            return [storage.reschedule(pk, ready_at=ready_at, now=now) for pk in job_ids]
        case Move(queue=queue, priority=priority):
            return [storage.move(pk, queue=queue, priority=priority, now=now) for pk in job_ids]
        case Freeze():
            return [storage.freeze(pk, now=now) for pk in job_ids]
        case Unfreeze():
            return [storage.unfreeze(pk, now=now) for pk in job_ids]
        case Erase():
            return [storage.erase_payload(pk, now=now) for pk in job_ids]
    return None
