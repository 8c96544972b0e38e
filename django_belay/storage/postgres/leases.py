"""Renew leases, and reclaim jobs whose lease has expired or is missing (§6)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime

from django_belay.contract.fence import is_held, is_lease_expired
from django_belay.contract.job import Lease, LeaseKey
from django_belay.contract.outcome import Changes, Failed, Outcome, apply_outcome, reclaim_outcome
from django_belay.exceptions import Unavailable
from django_belay.storage.base import ClaimRound, Reclaimed, Renewal
from django_belay.storage.base.claims import (
    Backoff,
    FollowUps,
    Rescue,
    inherit_meta,
    no_follow_ups,
    no_rescue,
)
from django_belay.storage.postgres.changes import JobRow
from django_belay.storage.postgres.grouping import create_wait_budget, group_by, is_outage, send_grouped
from django_belay.storage.postgres.insert import insert_follow_ups
from django_belay.storage.postgres.read import read_job
from django_belay.storage.postgres.rows import from_row
from django_belay.storage.postgres.session import Params, StoreMixin, Transaction, atomically
from django_belay.storage.postgres.transitions import Intent, apply_transition
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.sweeper")


@dataclass(slots=True, frozen=True)
class _ExpiredJob:
    id: int
    kind: str
    attempt: int
    max_attempts: int
    leased_by: str | None
    workflow_id: str | None
    parent_id: int | None
    lease_until: datetime | None


class LeaseMixin(StoreMixin):
    def find_claimed(self, rounds: Sequence[ClaimRound]) -> list[Lease]:
        if not rounds:
            return []
        untils, names = [round_.lease_until for round_ in rounds], [round_.leased_by for round_ in rounds]
        rows = self.session.run("find_claimed", {"untils": untils, "names": names})
        return [from_row(Lease, row) for row in rows]

    def renew_leases(self, leases: Sequence[Lease], *, until: datetime) -> Renewal:
        if not leases:
            return Renewal(renewed=frozenset(), lost=frozenset())
        rows = self.session.run("renew_leases", _renewal_params([lease.key for lease in leases], until))
        renewed = frozenset((job_id, leased_by) for job_id, leased_by, is_renewed, _ in rows if is_renewed)
        skipped = [((job_id, by), held) for job_id, by, is_renewed, held in rows if not is_renewed]
        if locked := sorted({key for key, held in skipped if held}):
            # Record the renewal outside the locked row. Otherwise a sweeper could reclaim the job between
            # the release of a long-held lock and the next renewal.
            self.session.run("extend_locked_leases", _renewal_params(locked, until))
        return Renewal(renewed=renewed, lost=frozenset(key for key, held in skipped if not held))

    def reclaim_expired(
        self,
        *,
        now: datetime,
        backoff: Backoff,
        follow_ups: FollowUps = no_follow_ups,
        rescue: Rescue = no_rescue,
        limit: int = 200,
    ) -> list[Reclaimed]:
        reclaimed: list[Reclaimed] = []
        next_wait_ms = create_wait_budget(self.session)
        for statement in ("find_expired", "find_leaseless"):
            after, after_id = "-infinity", 0
            while len(reclaimed) < limit:
                rows = self.session.run(
                    statement,
                    {"now": now, "after": after, "after_id": after_id, "limit": limit - len(reclaimed)},
                )
                if not rows:
                    break
                candidates = [_ExpiredJob(*row) for row in rows]
                outcomes = [_get_outcome(job, backoff, rescue, now) for job in candidates]
                batch, failures = self._reclaim(candidates, outcomes, follow_ups, next_wait_ms, now)
                reclaimed += batch
                if not failures:
                    break
                last = candidates[-1]
                after_id = last.id
                if last.lease_until is not None:
                    after = last.lease_until.isoformat()
        return reclaimed

    def _reclaim(
        self,
        candidates: Sequence[_ExpiredJob],
        outcomes: Sequence[Outcome],
        follow_ups: FollowUps,
        next_wait_ms: Callable[[], int | None],
        now: datetime,
    ) -> tuple[list[Reclaimed], dict[int, Exception]]:
        def send(indices: Sequence[int], follow_ups: FollowUps = follow_ups) -> dict[int, Reclaimed | None]:
            expired = [candidates[index] for index in indices]
            intents = [_build_intent(candidates[index], outcomes[index], now) for index in indices]
            wait_ms = next_wait_ms()

            def operation(transaction: Transaction) -> dict[int, Reclaimed | None]:
                result = apply_transition(transaction, intents, wait_ms=wait_ms, poke=self.poke, now=now)
                reclaimed = [_build_result(job, result.get_change(job.id)) for job in expired]
                failed = [job for job in reclaimed if job is not None and job.state == "failed"]
                new_jobs = []
                for job in failed:
                    if jobs := follow_ups(job.job_id, job.kind):
                        new_jobs += inherit_meta(jobs, read_job(transaction, job.job_id).meta)
                insert_follow_ups(transaction, new_jobs, poke=self.poke, now=now)
                return dict(zip(indices, reclaimed, strict=True))

            return atomically(self.session, operation, retry_lock_timeout=False)

        locks = [(job.workflow_id, job.parent_id) for job in candidates]
        results, failures = send_grouped(group_by(range(len(locks)), locks.__getitem__), send)
        for index, error in failures.items():
            _log_failure(candidates[index], error)
        # Retry without follow-ups, so that a follow-up that cannot be inserted does not leave the job running.
        rejected = [
            [index]
            for index, error in failures.items()
            if not isinstance(error, Unavailable) and follow_ups(candidates[index].id, candidates[index].kind)
        ]
        recovered, _ = send_grouped(rejected, lambda indices: send(indices, no_follow_ups))
        results |= recovered
        failures = {index: error for index, error in failures.items() if index not in recovered}
        # Lock contention is not an outage and must not stop the sweeper's other tasks.
        outage = next(filter(is_outage, failures.values()), None)
        if outage is not None and not results:
            raise outage
        return [job for job in results.values() if job is not None], failures


def _renewal_params(keys: Sequence[LeaseKey], until: datetime) -> Params:
    return {"ids": [job_id for job_id, _ in keys], "leases": [holder for _, holder in keys], "until": until}


def _get_outcome(job: _ExpiredJob, backoff: Backoff, rescue: Rescue, now: datetime) -> Outcome:
    outcome = reclaim_outcome(
        attempt=job.attempt,
        max_attempts=job.max_attempts,
        now=now,
        ready_at=now + backoff(job.attempt),
    )
    ack = rescue(job.id, job.kind) if isinstance(outcome, Failed) else None
    return ack.outcome if ack else outcome


def _build_intent(job: _ExpiredJob, outcome: Outcome, now: datetime) -> Intent:
    def decide(row: JobRow, _signal_present: bool) -> Changes | None:
        if not _is_still_expired(row, job, now):
            return None
        return apply_outcome(outcome, now=now, cancel_requested=row.cancel_requested)

    return Intent(job_id=job.id, workflow_id=job.workflow_id, parent_id=job.parent_id, decide=decide)


def _is_still_expired(row: JobRow, job: _ExpiredJob, now: datetime) -> bool:
    is_same_attempt = is_held(job, state=row.state, attempt=row.attempt, leased_by=row.leased_by)
    return is_same_attempt and is_lease_expired(row.lease_until, now)


def _build_result(job: _ExpiredJob, change: Changes | None) -> Reclaimed | None:
    if change is None:
        return None
    return Reclaimed(job_id=job.id, kind=job.kind, leased_by=job.leased_by, state=change.state)


def _log_failure(job: _ExpiredJob, error: Exception) -> None:
    logger.warning(
        "Could not reclaim the expired lease of job %s (%s): %s",
        job.id,
        job.kind,
        error,
        extra={"belay_job_id": job.id, "belay_kind": job.kind, "belay_attempt": job.attempt},
    )
