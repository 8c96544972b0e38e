"""The lines of parked jobs that wait for the rate limits of steps. See ``records.step_lines``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import Any

import orjson

from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope, resource_lock
from django_belay.records import step_lines
from django_belay.records.reserved import DUE_SCOPE, IN_LINE, LINE_SCOPE
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import StepLimit, get_first_ticket_key, get_ticket_key
from django_belay.records.step_lines import GROUP_END, QUEUE_END, LineState
from django_belay.storage.base.waking import JobState, Search, Waiter, Wake
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.claims import MAX_WAIT_MS
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.session import Rows, StoreMixin, Transaction, atomically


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
        self, limit: StepLimit, name: str, waiter: dict[str, JSON], *, ticket: int, now: datetime
    ) -> None:
        state = LineState.start(limit, now)
        state.floors[name[:QUEUE_END]] = step_lines.get_floor(name)
        params = _get_params(limit, now=now, name=name, waiter=_dump(waiter), state=_dump(asdict(state)))
        params |= {"ticket": ticket, "first_ticket_key": get_first_ticket_key(now)}
        params |= {
            "job_scope": job_scope(step_lines.get_job_id(name)),
            "notice": _dump({"until": waiter["until"]}),
        }
        self.session.run_together(["lock_step_line", "join_step_line", "make_step_line_due"], params)

    def make_step_line_due(self, limit: StepLimit, *, now: datetime) -> None:
        params = _get_params(limit, now=now, state=_dump(asdict(LineState.start(limit, now))))
        self.session.run_together(["lock_step_line", "make_step_line_due"], params)

    def list_first_waiters(self, limit: StepLimit) -> list[str]:
        front = _read_waiters(self.session.run("read_front", _get_params(limit)))
        return [waiter.name for waiter in front if waiter.wants_unit(limit)]

    def list_step_lines(
        self, signatures: Mapping[str, str], *, due_at: datetime | None, since: datetime | None = None
    ) -> list[tuple[str, str, str]]:
        params = {
            "line_scope": LINE_SCOPE,
            "signatures": _dump(signatures),
            "due_ms": due_at and to_ms(due_at),
            "due_scope": DUE_SCOPE,
            "since_ms": since and to_ms(since),
        }
        rows = self.session.run("list_due_marks" if due_at and since else "list_step_lines", params)
        return [(name, key, signature) for name, key, signature in rows]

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
            if not stored():
                return None
            state = LineState(**stored()[0][0])
            search = Search(_Reader(transaction, limit), limit, state, lead=lead, now=now)
            search.run(lambda bucket, *_: {row[0]: row[1] for row in counters[bucket]()}, skipped)
            wakes = _dump([_encode_wake(wake) for wake in search.wakes])
            result = {
                "wakes": wakes,
                "stale": search.stale,
                "state": _dump(asdict(state)) if state.floors else None,
            }
            queues = [queue for (queue,) in transaction.run("wake_step_waiters", params | result)]
            notify.send(transaction.send, poke=self.poke, queues=queues, now=now)
            return search.room_at

        return atomically(self.session, operation, retry_lock_timeout=False)


class _Reader:
    def __init__(self, transaction: Transaction, limit: StepLimit) -> None:
        self._transaction, self._scope = transaction, step_lines.get_scope(limit.name)

    def read_waiters(self, after: str, last: str, *, groups: int, depth: int) -> list[Waiter]:
        params = {"after": after, "last": last, "width": GROUP_END, "groups": groups, "depth": depth}
        return _read_waiters(self._transaction.run("read_waiters", {"scope": self._scope, **params}))

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]:
        return [JobState(*row) for row in self._transaction.run("read_job_states", {"ids": list(job_ids)})]


def _get_params(limit: StepLimit, **others: Any) -> dict[str, Any]:
    return {
        **timeout_params(None),
        "resource_lock": resource_lock(LINE_SCOPE + limit.identity),
        "scope": step_lines.get_scope(limit.name),
        "line_scope": LINE_SCOPE,
        "line": limit.identity,
        "due_scope": DUE_SCOPE,
        "mark_suffix": step_lines.get_mark_suffix(limit),
        "in_line": IN_LINE,
        "ticket_bucket": limit.ticket_bucket,
        **others,
    }


def _read_waiters(rows: Rows) -> list[Waiter]:
    return [Waiter(name, payload, JobState(*job)) for name, payload, *job in rows]


def _encode_wake(wake: Wake) -> dict[str, Any]:
    name, _, job = wake.waiter
    return {
        "id": step_lines.get_job_id(name),
        "name": name,
        "state": job.state,
        "until": job.ready_at,
        "ready_at": wake.ready_at,
        "ticket_key": wake.ticket and get_ticket_key(wake.ticket, wake.lifetime_s),
        "lifetime_s": wake.lifetime_s,
        "notice": wake.notice,
    }


def _dump(value: object) -> str:
    return orjson.dumps(value).decode()
