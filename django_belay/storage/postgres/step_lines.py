"""The lines of parked jobs that wait for the rate limits of steps. See ``records.step_lines``."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import Any

import orjson

from django_belay.contract.admission import MAX_COUNT
from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope, resource_lock
from django_belay.records import step_lines
from django_belay.records.reserved import DUE_SCOPE, IN_LINE, LINE_SCOPE
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_limits import StepLimit, get_first_ticket_key, get_ticket_key
from django_belay.records.step_lines import GROUP_END, LEAD, MAX_ADVANCE_MS, LineState, WaiterName
from django_belay.storage.base.waiters import JobState, Waiter, Wake
from django_belay.storage.base.waking import MAX_READ, MAX_UNATTENDED, Preview, Search
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.bookmark import BookmarkMixin, mark_params
from django_belay.storage.postgres.claims import MAX_WAIT_MS
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.rates import RateMixin, get_read_params, to_refusal
from django_belay.storage.postgres.session import Params, Rows, Transaction, atomically


class StepLineMixin(BookmarkMixin, RateMixin):
    def join_step_line(
        self, limit: StepLimit, name: str, waiter: dict[str, JSON], *, ticket: int, now: datetime
    ) -> None:
        state, parsed = LineState.start(limit, now), WaiterName.parse(name)
        state.add(parsed)
        params = _get_params(limit, now=now, name=name, waiter=_dump(waiter), state=_dump(asdict(state)))
        params |= {"ticket": ticket, "first_ticket_key": get_first_ticket_key(now)}
        params |= {
            "job_scope": job_scope(parsed.job_id),
            "notice": _dump({"until": waiter["until"]}),
        }
        self.session.run_together(["lock_step_line", "join_step_line", "make_step_line_due"], params)

    def make_step_line_due(self, limit: StepLimit, *, now: datetime) -> None:
        params = _get_params(limit, now=now, state=_dump(asdict(LineState.start(limit, now))))
        self.session.run_together(["lock_step_line", "make_step_line_due"], params)

    def list_first_waiters(self, limit: StepLimit) -> list[str]:
        front = _read_waiters(self.session.run("read_front", _get_params(limit)))
        return [waiter.name.text for waiter in front if waiter.wants_unit(limit)]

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
        rows = self.session.run("list_due_entries" if due_at and since else "list_step_lines", params)
        return [(name, key, signature) for name, key, signature in rows]

    def wake_step_waiters(
        self,
        limit: StepLimit,
        *,
        skipped: Sequence[str],
        weights: Mapping[str, int],
        lead: timedelta,
        now: datetime,
    ) -> datetime | None:
        params = _get_params(limit, now=now)
        timeouts = timeout_params(None if self.session.is_joined() else MAX_WAIT_MS)

        def operation(transaction: Transaction) -> datetime | None:
            transaction.send("lock_step_line", params | timeouts)
            stored = transaction.send("read_step_line", params)
            usage = transaction.send("read_step_limit", get_read_params(limit, now))

            def read_counts(bucket: str, first: int, last: int) -> dict[int, int]:
                rows = transaction.run("read_counters", {"bucket": bucket, "first": first, "last": last})
                return {row[0]: row[1] for row in rows}

            if not stored():
                return None
            state = LineState(**stored()[0][0])
            search = Search(
                _Reader(transaction.run, limit), limit, state, to_refusal(usage()), lead=lead, now=now
            )
            search.run(read_counts, skipped, weights)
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

    def advance_unwoken_job(self, queue: str, *, now: datetime) -> None:
        bookmark = self._bookmarks[queue]
        params = {
            "queue": queue,
            "now": now,
            "in_line": IN_LINE,
            "width": MAX_READ,
            "max_advance_ms": MAX_ADVANCE_MS,
            **mark_params({} if bookmark.passed else {queue: bookmark}),
        }
        for priority, ready_at, job_id in self.session.run("advance_unwoken_job", params):
            bookmark.go_back(priority, (ready_at, job_id))

    def count_unwoken_jobs(
        self, signatures: Mapping[str, str], *, now: datetime
    ) -> list[tuple[str, str, int, datetime]]:
        params = {
            "line_scope": LINE_SCOPE,
            "signatures": _dump(signatures),
            "due_ms": to_ms(now - LEAD),
            "limit": MAX_UNATTENDED,
        }
        counts = []
        for (payload,) in self.session.run("list_unattended_lines", params):
            state = LineState(**payload)
            limit = state.get_limit(signatures)
            reader, usage = _Reader(self.session.run, limit), self.read_step_limit(limit, now=now)
            counts += Preview(reader, limit, state, usage, lead=timedelta(0), now=now).count()
        return counts


class _Reader:
    def __init__(self, run: Callable[[str, Params], Rows], limit: StepLimit) -> None:
        self._run, self._scope = run, step_lines.get_scope(limit.name)

    def read_waiters(self, after: str, last: str, *, groups: int, depth: int) -> list[Waiter]:
        params = {"after": after, "last": last, "width": GROUP_END, "groups": groups, "depth": depth}
        return _read_waiters(self._run("read_waiters", {"scope": self._scope, **params}))

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]:
        return [JobState(*row) for row in self._run("read_job_states", {"ids": list(job_ids)})]

    def find_first_due(self, queue: str, priority: int, *, after_ms: int, now: datetime) -> int | None:
        params = {"queue": queue, "priority": priority, "first_ready_at": from_ms(after_ms + 1), "now": now}
        return next((to_ms(ready_at) for (ready_at,) in self._run("find_first_due", params)), None)


def _get_params(limit: StepLimit, **others: Any) -> dict[str, Any]:
    return {
        **timeout_params(None),
        "resource_lock": resource_lock(LINE_SCOPE + limit.identity),
        "scope": step_lines.get_scope(limit.name),
        "line_scope": LINE_SCOPE,
        "line": limit.identity,
        "due_scope": DUE_SCOPE,
        "due_entry_suffix": step_lines.get_due_entry_suffix(limit),
        "in_line": IN_LINE,
        "ticket_bucket": limit.ticket_bucket,
        "amount_bucket": limit.amount_bucket,
        **others,
    }


def _read_waiters(rows: Rows) -> list[Waiter]:
    return [Waiter.read(WaiterName.parse(name), payload, JobState(*job)) for name, payload, *job in rows]


def _encode_wake(wake: Wake) -> dict[str, Any]:
    name, job = wake.waiter.name, wake.waiter.job
    return {
        "id": name.job_id,
        "name": name.text,
        "state": job.state,
        "until": job.ready_at,
        "ready_at": wake.ready_at,
        "ticket_key": wake.ticket and get_ticket_key(wake.ticket, wake.lifetime_s),
        "lifetime_s": wake.lifetime_s,
        "amount": min(wake.waiter.amount, MAX_COUNT),
        "notice": wake.notice,
    }


def _dump(value: object) -> str:
    return orjson.dumps(value).decode()
