"""Check every unfinished job and pending compensation against the current code, for ``belay_replay --unfinished``."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Final

from django_belay._api import reach
from django_belay._api.replay import build_services, check_compensations, replay_records
from django_belay.contract.error_entry import TRACEBACK_BYTES
from django_belay.contract.job import Job, Step
from django_belay.contract.outcome import hash_difference
from django_belay.contract.state import INCOMPLETE
from django_belay.contract.tracebacks import format_traceback
from django_belay.engine.durable.compensations import compensation_job
from django_belay.engine.durable.history.index import History
from django_belay.engine.replay_report import Replay, display_text
from django_belay.engine.services import Services
from django_belay.exceptions import (
    ForeignReservedStep,
    JobNotFound,
    NotReplayable,
    PayloadErased,
    ReplayFailed,
    UnknownKind,
)
from django_belay.records.cleanup import Cancellation, is_compensating
from django_belay.records.reserved import CLEANUP
from django_belay.storage.base import JobFilter
from django_belay.storage.base.reads import iter_jobs
from django_belay.utils.masking import mask_secrets

#: The number of job IDs that a line of the text report shows.
MAX_EXAMPLES: Final = 5
#: The number of jobs to read that were aborted while no sweeper was running, and so have no cleanup job yet.
MAX_ABORTED: Final = 10_000

NOT_STARTED: Final = "not started"
NO_STEPS: Final = "no recorded steps"
FINISHED: Final = "finished during the check"
NOT_REPLAYABLE: Final = "cannot be replayed"
_UNREGISTERED: Final = "The kind is not registered. If the job was renamed, keep its kind or add an alias."


@dataclass(slots=True, kw_only=True)
class Group:
    """The jobs of one kind that have the same first difference. ``ids`` starts with the newest."""

    kind: str
    difference: str
    ids: list[int] = field(default_factory=list)

    @property
    def count(self) -> int:
        return len(self.ids)

    @property
    def examples(self) -> list[int]:
        return self.ids[:MAX_EXAMPLES]

    def as_json(self) -> dict[str, object]:
        return {name: getattr(self, name) for name in ("kind", "difference", "count", "examples", "ids")}


class ReleaseCheck:
    """Replays jobs one at a time, and keeps only their totals and the IDs of those that don't match.

    Attributes:
        replayed: The number of jobs that were compared with the code.
        skipped: The number of other jobs, by reason.
        unchecked: The IDs of the jobs whose replay raised ``ReplayFailed``.
        trace: The traceback of the first such failure.
    """

    def __init__(self) -> None:
        self.replayed = 0
        self.skipped: Counter[str] = Counter()
        self.unchecked: list[int] = []
        self.trace = ""
        self._groups: dict[tuple[str, str], Group] = {}
        self._services: Services = build_services()

    @property
    def groups(self) -> list[Group]:
        """The jobs that don't match the code, largest group first."""
        return sorted(self._groups.values(), key=lambda group: (-group.count, group.kind, group.difference))

    @property
    def mismatched(self) -> int:
        return sum(group.count for group in self._groups.values())

    def run(self, kinds: Sequence[str], on_progress: Callable[[], None]) -> None:
        """Check the unfinished jobs of these kinds and their cleanups, or of all kinds if there are none."""
        # Aborted jobs come first, because a sweeper may enqueue their cleanup jobs meanwhile.
        self._check_aborted(kinds)
        unfinished = reach.narrow(JobFilter(states=INCOMPLETE))
        kinds = list(dict.fromkeys([*kinds, *(CLEANUP + kind.removeprefix(CLEANUP) for kind in kinds)]))
        for jobs in [replace(unfinished, kind=kind) for kind in kinds] or [unfinished]:
            for job in iter_jobs(self._services.storage, jobs):
                if is_compensating(job) and (difference := self._check_cleanup(job)):
                    self._count(job, difference)
                elif job.started_at is None:
                    self.skipped[NOT_STARTED] += 1
                else:
                    self._check(job)
                on_progress()
        for group in self._groups.values():
            group.ids.sort(reverse=True)

    def _check_aborted(self, kinds: Sequence[str]) -> None:
        """Check the compensations of the failed and cancelled jobs that have no cleanup job yet."""
        storage = self._services.storage
        for job in storage.find_needing_cleanup(since=datetime.fromtimestamp(0, UTC), limit=MAX_ABORTED):
            if kinds and job.kind not in kinds:
                continue
            if difference := self._check_compensations(job, storage.get_steps(job.id)):
                self._count(job, difference)

    def _check_cleanup(self, cleanup: Job) -> str | None:
        """Check the compensations that a cleanup job runs. It prepares all of them in each attempt."""
        storage, abort = self._services.storage, Cancellation.handled_by(cleanup.kind, cleanup.unique_key)
        with suppress(JobNotFound):
            if abort and compensation_job.applies(storage, abort, job := storage.get_job(abort.job_id)):
                return self._check_compensations(job, storage.get_steps(job.id))
        return None

    def _check_compensations(self, job: Job, records: Sequence[Step]) -> str | None:
        with suppress(PayloadErased):
            return check_compensations(job, records, self._services)
        return None

    def _check(self, listed: Job) -> None:
        """Replay a job. If a worker moved it on meanwhile, a difference means nothing, so replay it again."""
        job = self._read_unfinished(listed.id)
        while job is not None:
            try:
                difference = self._find_difference(job)
            except _Skipped as reason:
                self.skipped[str(reason)] += 1
                return
            except ReplayFailed as failure:
                self.unchecked.append(job.id)
                self.trace = self.trace or format_failure(failure)
                return
            latest = job if difference is None else self._read_unfinished(job.id)
            if latest is not None and latest.state == job.state:
                self._count(job, difference)
                return
            job = latest
        self.skipped[FINISHED] += 1

    def _read_unfinished(self, job_id: int) -> Job | None:
        try:
            job = self._services.storage.get_job(job_id)
        except JobNotFound:
            return None
        return job if job.state in INCOMPLETE else None

    def _find_difference(self, job: Job) -> str | None:
        records = self._services.storage.get_steps(job.id)
        try:
            return self._replay(job, records) or self._check_compensations(job, records)
        except _Skipped:  # A job can store a compensation before its first step.
            if difference := self._check_compensations(job, records):
                return difference
            raise

    def _replay(self, job: Job, records: Sequence[Step]) -> str | None:
        history = History(records)
        if not history.get_last_call():  # Any code matches, and a job without steps would run to its end.
            raise _Skipped(NO_STEPS)
        try:
            return describe_difference(replay_records(job, records, self._services))
        except UnknownKind:
            if history.version is None:  # Only this SDK writes headers. Another may still know the kind.
                raise _Skipped(NOT_REPLAYABLE) from None
            return _UNREGISTERED
        except ForeignReservedStep, NotReplayable, PayloadErased:
            raise _Skipped(NOT_REPLAYABLE) from None

    def _count(self, job: Job, difference: str | None) -> None:
        self.replayed += 1
        if difference is not None:
            group = self._groups.setdefault(
                (job.kind, hash_difference(difference)), Group(kind=job.kind, difference=difference)
            )
            group.ids.append(job.id)


class _Skipped(Exception):
    """The job was not compared with the code, for the reason in the message."""


def format_ids(ids: Sequence[int]) -> str:
    return ", ".join(map(str, ids[:MAX_EXAMPLES])) + (", ..." if len(ids) > MAX_EXAMPLES else "")


def format_failure(failure: ReplayFailed) -> str:
    """Return the traceback of the error that made a replay fail, masked and abridged like a stored one."""
    return mask_secrets(format_traceback(failure.__cause__ or failure, max_bytes=TRACEBACK_BYTES))


def describe_difference(replay: Replay) -> str | None:
    """Describe a replay's first difference without the job's ID or data."""
    if replay.difference or replay.agrees:
        return replay.difference
    if replay.divergences:
        return replay.divergences[0]
    if replay.out_of_order and replay.is_ordered and not replay.unread:
        recorded, read = replay.out_of_order
        return f"It reached {read!r} where an earlier run reached {recorded!r}."
    if replay.repeated:
        return f"It called {replay.repeated[0]!r} more than once."
    ending = _describe_ending(replay)
    if replay.unread:
        return f"It {ending} without reaching {replay.unread[0]!r}, which an earlier run reached."
    return f"It {ending}, but {display_text(replay.misfit or '')}."


def _describe_ending(replay: Replay) -> str:
    """Omit values and messages, which differ between jobs."""
    if replay.blocked is not None:
        name = "" if replay.blocked.on == "children" else f" {replay.blocked.name!r}"
        return f"stopped at {replay.blocked.on}{name}"
    error_type = (replay.error or "").partition(":")[0]
    endings = {"raised": f"raised {error_type}", "done": "returned", "cancelled": "cancelled itself"}
    return endings.get(replay.ending, replay.ending)
