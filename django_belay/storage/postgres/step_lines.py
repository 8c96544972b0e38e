"""The lines of parked jobs that wait for the rate limits of steps. See ``records.step_lines``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import Any

import orjson

from django_belay.contract.job import JSON
from django_belay.contract.names import resource_lock
from django_belay.records import step_lines
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import MAX_QUEUES, QUEUE_END, LineState
from django_belay.storage.base.waking import FRONT_DEPTH, JobState, Search, Waiter, Wake, find_first_waiters
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.claims import MAX_WAIT_MS
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.session import StoreMixin, Transaction, atomically


class StepLineMixin(StoreMixin):
    def book_without_line(
        self,
        limit: StepLimit,
        ticket: int,
        job_id: int,
        *,
        earliest: datetime,
        length: timedelta,
        now: datetime,
    ) -> datetime | None:
        return None

    def join_step_line(
        self, limit: StepLimit, name: str, waiter: JSON, *, ticket: int, now: datetime
    ) -> None:
        state = LineState.start(limit, now)
        params = {"name": name, "waiter": _dump(waiter), "ticket": ticket, "state": _dump(asdict(state))}
        self.session.run_together(["lock_step_line", "join_step_line"], _get_params(limit, now=now, **params))

    def list_first_waiters(self, limit: StepLimit) -> list[str]:
        rows = self.session.run("read_waiters", _get_head_params(limit) | {"depth": FRONT_DEPTH})
        return find_first_waiters([Waiter(name, payload, JobState(*job)) for name, payload, *job in rows])

    def list_step_lines(
        self, quotas: Mapping[str, str], *, due_at: datetime | None
    ) -> list[tuple[str, str, str]]:
        params = {"line_scope": LINE_SCOPE, "quotas": _dump(quotas), "due_ms": due_at and to_ms(due_at)}
        return [(name, key, quota) for name, key, quota in self.session.run("list_step_lines", params)]

    def wake_step_waiters(
        self, limit: StepLimit, *, skipped: Sequence[str], lead: timedelta, now: datetime
    ) -> datetime | None:
        params = _get_params(limit, now=now)
        timeouts = timeout_params(None if self.session.is_joined() else MAX_WAIT_MS)

        def operation(transaction: Transaction) -> datetime | None:
            transaction.send("lock_step_line", params | timeouts)
            stored = transaction.send("read_step_line", params)
            counters = {
                bucket: transaction.send("read_counters", {"bucket": bucket, "first": first, "last": last})
                for bucket, first, last in limit.list_ranges(now)
            }
            heads = [name for name, *_ in transaction.run("read_waiters", _get_head_params(limit))]
            if not heads:
                transaction.send("delete_step_line", params)
                return None
            state = LineState(**stored()[0][0]) if stored() else LineState.start(limit, now)
            search = Search(_Reader(transaction, limit), limit, state, lead=lead, now=now)
            search.run(lambda bucket, *_: {row[0]: row[1] for row in counters[bucket]()}, heads, skipped)
            wakes = _dump([_encode_wake(wake) for wake in search.wakes])
            result = {"wakes": wakes, "stale": search.stale, "state": _dump(asdict(state))}
            queues = [queue for (queue,) in transaction.run("wake_step_waiters", params | result)]
            notify.send(transaction.send, poke=self.poke, queues=queues, now=now)
            return search.room_at

        return atomically(self.session, operation, retry_lock_timeout=False)


class _Reader:
    def __init__(self, transaction: Transaction, limit: StepLimit) -> None:
        self._transaction, self._scope = transaction, step_lines.get_scope(limit.name)

    def read_waiters(self, after: str, last: str, *, width: int, groups: int, depth: int) -> list[Waiter]:
        params = {"after": after, "last": last, "width": width, "groups": groups, "depth": depth}
        rows = self._transaction.run("read_waiters", {"scope": self._scope, **params})
        return [Waiter(name, payload, JobState(*job)) for name, payload, *job in rows]

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]:
        return [JobState(*row) for row in self._transaction.run("read_job_states", {"ids": list(job_ids)})]


def _get_params(limit: StepLimit, **others: Any) -> dict[str, Any]:
    return {
        **timeout_params(None),
        "resource_lock": resource_lock(LINE_SCOPE + limit.identity),
        "scope": step_lines.get_scope(limit.name),
        "line_scope": LINE_SCOPE,
        "line": limit.identity,
        "ticket_bucket": limit.ticket_bucket,
        **others,
    }


def _get_head_params(limit: StepLimit) -> dict[str, Any]:
    after, last = step_lines.get_range(limit.key_hash)
    scope = step_lines.get_scope(limit.name)
    return {
        "scope": scope,
        "after": after,
        "last": last,
        "width": QUEUE_END,
        "groups": MAX_QUEUES,
        "depth": 1,
    }


def _encode_wake(wake: Wake) -> dict[str, Any]:
    name, _, job = wake.waiter
    return {
        "id": step_lines.get_job_id(name),
        "name": name,
        "state": job.state,
        "until": job.ready_at,
        "ready_at": wake.ready_at,
        "ticket": wake.ticket,
        "lifetime_s": wake.lifetime_s,
    }


def _dump(value: object) -> str:
    return orjson.dumps(value).decode()
