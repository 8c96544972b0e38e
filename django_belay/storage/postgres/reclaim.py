"""Taking back leases that ran out (§6, rules 4, 16, 19)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime

from django_belay.contract.fence import has_run_out, is_held
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Changes, apply_outcome, reclaim_outcome
from django_belay.exceptions import Contended, Unavailable
from django_belay.logs import get_logger
from django_belay.storage.base import Backoff, FollowUps, Reclaimed, inherit_meta, no_follow_ups
from django_belay.storage.postgres.changes import JobRow
from django_belay.storage.postgres.grouping import send_grouped, shared_wait
from django_belay.storage.postgres.insert import due_pokes, insert_in
from django_belay.storage.postgres.read import get_job
from django_belay.storage.postgres.session import Session, Transaction, atomically
from django_belay.storage.postgres.transitions import Intent, carry_out

logger = get_logger("django_belay.sweeper")


@dataclass(slots=True, frozen=True)
class _Expired:
    id: int
    kind: str
    attempt: int
    max_attempts: int
    leased_by: str | None
    workflow_id: str | None
    parent_id: int | None
    lease_until: datetime | None


def reclaim_expired(
    session: Session, *, now: datetime, backoff: Backoff, follow_ups: FollowUps, limit: int, poke: PokePolicy
) -> list[Reclaimed]:
    """Take back at most ``limit`` leases that ran out; rows that fail are logged and passed over.

    A row that runs under no lease counts as one whose lease ran out.
    """
    reclaimed: list[Reclaimed] = []
    wait = shared_wait(session)
    for statement in ("find_expired", "find_leaseless"):
        after, after_id = "-infinity", 0
        while len(reclaimed) < limit:
            rows = session.run(
                statement, {"now": now, "after": after, "after_id": after_id, "limit": limit - len(reclaimed)}
            )
            if not rows:
                break
            found = [_Expired(*row) for row in rows]
            taken, failures = _reclaim(
                session, found, wait=wait, now=now, backoff=backoff, follow_ups=follow_ups, poke=poke
            )
            reclaimed += taken
            if not failures:
                break
            last = found[-1]
            after_id = last.id
            if last.lease_until is not None:
                after = last.lease_until.isoformat()
    return reclaimed


def _reclaim(
    session: Session,
    found: Sequence[_Expired],
    *,
    wait: Callable[[], int | None],
    now: datetime,
    backoff: Backoff,
    follow_ups: FollowUps,
    poke: PokePolicy,
) -> tuple[list[Reclaimed], dict[int, Exception]]:
    def send(indices: Sequence[int], follow_ups: FollowUps = follow_ups) -> dict[int, Reclaimed | None]:
        expired = [found[index] for index in indices]
        intents = [_intent(one, now=now, backoff=backoff) for one in expired]
        wait_ms = wait()

        def operation(transaction: Transaction) -> dict[int, Reclaimed | None]:
            done = carry_out(transaction, intents, wait_ms=wait_ms, poke=poke, now=now)
            taken = [_reclaimed(one, done.change_of(one.id)) for one in expired]
            failed = [one for one in taken if one is not None and one.state == "failed"]
            following = []
            for one in failed:
                if jobs := follow_ups(one.job_id, one.kind):
                    following += inherit_meta(jobs, get_job(transaction, one.job_id).meta)
            if following:
                insert_in(transaction, following, pokes=due_pokes(following, poke=poke, now=now), now=now)
            return dict(zip(indices, taken, strict=True))

        return atomically(session, operation, waits_again=False)

    results, failures = send_grouped(_groups(found), send)
    for index, error in failures.items():
        _report(found[index], error)
    # What cannot be inserted with a failure keeps no job running (rule 25).
    refused = [
        [index]
        for index, error in failures.items()
        if not isinstance(error, Unavailable) and follow_ups(found[index].id, found[index].kind)
    ]
    bare, _ = send_grouped(refused, lambda indices: send(indices, no_follow_ups))
    results |= bare
    failures = {index: error for index, error in failures.items() if index not in bare}
    # Who holds a lock is no outage: the sweeper's other parts go on.
    outages = (
        one for one in failures.values() if isinstance(one, Unavailable) and not isinstance(one, Contended)
    )
    down = next(outages, None)
    if down is not None and not results:
        raise down
    return [one for one in results.values() if one is not None], failures


def _groups(found: Sequence[_Expired]) -> list[list[int]]:
    groups: dict[object, list[int]] = {}
    for index, one in enumerate(found):
        groups.setdefault((one.workflow_id, one.parent_id), []).append(index)
    return list(groups.values())


def _intent(one: _Expired, *, now: datetime, backoff: Backoff) -> Intent:
    outcome = reclaim_outcome(
        attempt=one.attempt,
        max_attempts=one.max_attempts,
        now=now,
        ready_at=now + backoff(one.attempt),
    )

    def decide(row: JobRow, _signal_present: bool) -> Changes | None:
        if not _is_still_expired(row, one, now):
            return None
        return apply_outcome(outcome, now=now, cancel_requested=row.cancel_requested)

    return Intent(job_id=one.id, workflow_id=one.workflow_id, parent_id=one.parent_id, decide=decide)


def _is_still_expired(row: JobRow, one: _Expired, now: datetime) -> bool:
    is_same_run = is_held(one, state=row.state, attempt=row.attempt, leased_by=row.leased_by)
    return is_same_run and has_run_out(row.lease_until, now)


def _reclaimed(one: _Expired, change: Changes | None) -> Reclaimed | None:
    if change is None:
        return None
    return Reclaimed(job_id=one.id, kind=one.kind, leased_by=one.leased_by, state=change.state)


def _report(one: _Expired, error: Exception) -> None:
    logger.warning(
        "The expired lease of job %s (%s) could not be taken back: %s",
        one.id,
        one.kind,
        error,
        extra={"belay_job_id": one.id, "belay_kind": one.kind, "belay_attempt": one.attempt},
    )
