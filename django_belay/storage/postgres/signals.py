"""Store the latest payload of each signal and wake the jobs waiting for it (§8.1)."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from functools import partial
from typing import Any

from django_belay.contract import names
from django_belay.contract.job import JSON, Job, Lease, RunStatus, Signal, Step
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Awaiting
from django_belay.exceptions import JobNotFound
from django_belay.records.messages import Inbox
from django_belay.records.reserved import LOG_SIGNAL, SIGNAL_POKE
from django_belay.records.tenancy import to_public_scope
from django_belay.records.unread_signals import find_unread
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.coalescing import Coalescer
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.pins import Pin, PinMixin, array_params
from django_belay.storage.postgres.rows import from_row, holder_params, json_text, json_texts
from django_belay.storage.postgres.session import Params, Reply, Rows, Run, Session, Transaction, atomically
from django_belay.storage.postgres.waits import find_present_signals

# The longest that a write of logs waits for a lock. Acks may be waiting for it.
LOG_WAIT_S = 0.1


@dataclass(frozen=True, slots=True)
class SignalQuery:
    """The arguments of one ``find_signal()`` call."""

    scopes: tuple[str, ...]
    name: str
    newer_than: datetime | None
    pin: Pin


class SignalMixin(PinMixin):
    _signal_reader: Coalescer[SignalQuery, Signal | None] | None

    def find_signal(
        self, scopes: Sequence[str], name: str, *, newer_than: datetime | None = None
    ) -> Signal | None:
        query = SignalQuery(
            tuple(scopes), name, newer_than, self._find_pin(map(names.parse_job_scope, scopes))
        )
        if self._signal_reader is not None:
            return self._signal_reader.submit(query)
        return _find_signal(self.session, query)

    def check_waits(
        self, job_ids: Sequence[int], waits: Sequence[Awaiting | None]
    ) -> tuple[Mapping[int, RunStatus], list[int]]:
        def operation(transaction: Transaction) -> tuple[Reply, Reply]:
            present = find_present_signals(transaction, {n: wait for n, wait in enumerate(waits) if wait})
            return transaction.send("get_run_statuses", {"job_ids": list(job_ids)}), present

        statuses, present = atomically(self.session, operation)
        return {row[0]: RunStatus(*row[1:]) for row in statuses()}, [index for (index,) in present()]

    def list_signals(self, scope: str) -> list[Signal]:
        return [from_row(Signal, row) for row in self.session.run("list_signals", {"scope": scope})]

    def put_signal(
        self, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> list[int]:
        # Lock in a separate statement, so that the next statement's snapshot includes every job parked before
        # the lock. The notification follows the commit. If it is lost, polling finds the woken jobs.
        params = signal_params(scope, name, payload, to_job=to_job, poke=self.poke, now=now)
        _, rows = self.session.run_together(["lock_scope", "put_signal"], params)
        woken = [(job_id, queue) for job_id, queue in rows if job_id is not None]
        if len(woken) < len(rows):
            raise JobNotFound(params["job_id"])
        return notify_woken(self.session.run, woken, poke=self.poke, now=now)

    def write_signal(
        self, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> None:
        job_id = names.parse_job_scope(scope)
        params = {"scope": scope, "name": name, "payload": json_text(payload), "now": now}
        if not self.session.run("write_signal", {**params, "job_id": job_id, "to_job": to_job}):
            raise JobNotFound(job_id or 0)

    def wake_awaiting(self, scope: str, name: str, *, now: datetime) -> list[int]:
        def operation(transaction: Transaction) -> list[int]:
            transaction.run("lock_scope", _lock_params(scope, self.poke, now))
            return deliver(transaction, scope, name, poke=self.poke, now=now)

        return atomically(self.session, operation)

    def put_state(self, lease: Lease, payload: JSON, *, now: datetime) -> bool:
        params = {**holder_params(lease), "payload": json_text(payload)}
        return bool(self.session.run("put_state", {**params, "now": now}))

    def get_logs(self, job_ids: Sequence[int], *, wait_s: float | None = None) -> list[JSON]:
        scopes = [names.job_scope(job_id) for job_id in job_ids]
        params = {"scopes": scopes, "name": LOG_SIGNAL}
        payloads: dict[str, JSON] = dict(_run_within(self.session, "find_payloads", params, wait_s))
        return [payloads.get(scope) for scope in scopes]

    def put_logs(self, leases: Sequence[Lease], payloads: Sequence[JSON], *, now: datetime) -> list[int]:
        params = {
            "job_ids": [lease.job_id for lease in leases],
            "holders": [lease.leased_by for lease in leases],
            "payloads": json_texts(payloads),
            "now": now,
        }
        return [job_id for (job_id,) in _run_within(self.session, "put_logs", params, LOG_WAIT_S)]

    def clear_signal(self, scope: str, name: str) -> bool:
        cleared = self.session.run("clear_signal", {"scope": scope, "name": name})
        return (scope,) in cleared or (to_public_scope(scope),) in cleared

    def clear_signal_in_run(
        self,
        lease: Lease,
        scope: str,
        name: str,
        *,
        sent_at: datetime | None = None,
        step: str | None = None,
        now: datetime,
    ) -> bool | None:
        params = {**holder_params(lease), "scope": scope, "name": name, "sent_at": sent_at, "step": step}
        [(applied, existed)] = self.session.run("clear_signal_in_run", {**params, "now": now})
        return bool(existed) if applied else None


def deliver(transaction: Transaction, scope: str, name: str, *, poke: PokePolicy, now: datetime) -> list[int]:
    """Wake the jobs that wait for a stored signal, following continuations. The caller holds the scope lock."""
    params = _wake_params(scope, name, now)
    rows = transaction.run("wake_awaiting", params)
    woken = notify_woken(transaction.run, [row for row in rows if row[0]], poke=poke, now=now)
    if len(woken) < len(rows) and (latest_id := _find_continuation(transaction.run, params["job_id"])):
        transaction.send("lock_scope", _lock_params(names.job_scope(latest_id), poke, now))
        for moved in carry_signals(transaction, params["job_id"], latest_id):
            woken += deliver(transaction, names.job_scope(latest_id), moved, poke=poke, now=now)
    return woken


def _find_continuation(run: Run, job_id: int) -> int | None:
    rows = run("get_job", {"id": job_id})
    rows = rows and run("find_last_job", asdict(Inbox.of(from_row(Job, rows[0]))))
    return latest_id if rows and (latest_id := from_row(Job, rows[0]).id) > job_id else None


def carry_signals(transaction: Transaction, job_id: int, new_id: int) -> list[str]:
    """Move a job's unread signals to its continuation, and return their names."""
    run, source = transaction.run, names.job_scope(job_id)
    unread = find_unread(
        (from_row(Signal, row) for row in run("list_signals", {"scope": source})),
        lambda: [from_row(Step, row) for row in run("get_steps", {"job_id": job_id, "pinned_at": None})],
    )
    if moved := [signal.name for signal in unread]:
        transaction.send("move_signals", {"source": source, "scope": names.job_scope(new_id), "names": moved})
    return moved


def create_signal_reader(session: Session) -> Coalescer[SignalQuery, Signal | None]:
    """Return a coalescer that batches signal lookups from concurrent threads."""
    return Coalescer(partial(_find_signal, session), partial(_find_signals, session), key=lambda query: query)


def _find_signal(session: Session, query: SignalQuery) -> Signal | None:
    params = {"scopes": list(query.scopes), "name": query.name, "newer_than": query.newer_than}
    rows = session.run("find_signal", params | query.pin.params)
    return from_row(Signal, rows[0]) if rows else None


def _find_signals(session: Session, queries: Sequence[SignalQuery]) -> list[Signal | Exception | None]:
    lookups = [(n, scope, query) for n, query in enumerate(queries) for scope in query.scopes]
    rows = session.run(
        "find_signals",
        {
            "ns": [n for n, _, _ in lookups],
            "scopes": [scope for _, scope, _ in lookups],
            "names": [query.name for _, _, query in lookups],
            "newer_thans": [query.newer_than for _, _, query in lookups],
            **array_params(query.pin for _, _, query in lookups),
        },
    )
    signals = {row[0]: from_row(Signal, row[1:]) for row in rows}
    return [signals.get(n) for n in range(len(queries))]


def signal_params(
    scope: str, name: str, payload: JSON, *, to_job: bool = False, poke: PokePolicy, now: datetime
) -> dict[str, Any]:
    """Return the parameters of ``lock_scope`` and ``put_signal``."""
    params = {"payload": json_text(payload), "to_job": to_job}
    return params | _lock_params(scope, poke, now) | _wake_params(scope, name, now)


def _lock_params(scope: str, poke: PokePolicy, now: datetime) -> dict[str, Any]:
    payloads = notify.build_payloads(poke.due([SIGNAL_POKE], now=now))
    return {"lock": names.scope_lock(scope), "poke": payloads.get(SIGNAL_POKE)}


def _wake_params(scope: str, name: str, now: datetime) -> dict[str, Any]:
    return {
        "scope": scope,
        "name": name,
        "job_id": names.parse_job_scope(scope),
        "workflow_id": names.parse_workflow_scope(scope),
        "now": now,
    }


def notify_woken(run: Run, woken: Sequence[tuple[Any, ...]], *, poke: PokePolicy, now: datetime) -> list[int]:
    notify.send(run, poke=poke, queues={queue for _, queue in woken}, now=now)
    return sorted(job_id for job_id, _ in woken)


def _run_within(session: Session, name: str, params: Params, wait_s: float | None) -> Rows:
    """Run a statement, and raise ``Contended`` if it waits for a lock for longer than ``wait_s``."""
    if wait_s is None or session.is_joined():  # The timeout would remain in effect in a caller's transaction.
        return session.run(name, params)

    def operation(transaction: Transaction) -> Reply:
        transaction.send("set_timeouts", timeout_params(round(wait_s * 1000)))
        return transaction.send(name, params)

    return atomically(session, operation, retry_lock_timeout=False)()
