"""The stored facts that explain a job's state."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from datetime import datetime
from functools import cached_property, reduce
from heapq import nsmallest
from operator import or_
from typing import Any, Final

from django.db.models import Count, Q, Sum

from django_belay import conf
from django_belay._api.elixir import find_elixir_queues
from django_belay._api.timezones import to_project_time, to_utc
from django_belay.contract.actions import Retry
from django_belay.contract.job import Job as JobRow
from django_belay.contract.job import RunStatus
from django_belay.contract.job import Step as StepRow
from django_belay.contract.names import job_scope
from django_belay.contract.state import INCOMPLETE
from django_belay.db import storage_for_client
from django_belay.engine.processes.liveness import find_running_step
from django_belay.exceptions import BelayError
from django_belay.failures import list_generations, stored_jobs
from django_belay.models import Event, Job, Signal, Step
from django_belay.problems.metrics import read_workers
from django_belay.queries.blocked_jobs import is_frozen_by_accident, is_mismatched
from django_belay.queries.retrying import step_errors
from django_belay.records import cleanup, resumption
from django_belay.records.compensations import DECLARED, list_compensations
from django_belay.records.deadlines import get_deadline
from django_belay.records.debounce import is_debounced
from django_belay.records.erasure import ERASED
from django_belay.records.handled_error import HandledError
from django_belay.records.lines import is_successor, successor_key
from django_belay.records.messages import get_first_id, has_continued
from django_belay.records.replacement import FOLLOWS, FORKED, WAITED
from django_belay.records.reserved import (
    ANSWER,
    CHILD_FAILURES,
    DEADLINE_KEY,
    DIVERGED,
    ENQUEUED_JOBS,
    FAILED,
    GAP,
    LOG_SIGNAL,
    REQUEST,
    SHARING,
    STATE_SIGNAL,
    STOPPED,
)
from django_belay.records.shared_budget import get_ancestors
from django_belay.records.shared_compensations import SHARED, find_holders
from django_belay.storage.base import Storage
from django_belay.storage.base.continuations import resolve_ids

from .errors import MISMATCHES, has_error
from .handled_errors import read_handled_error, read_steps
from .requests import read_requests, unanswered_requests
from .states import count_unfinished, get_urgency, read_most_urgent, split_ready, with_display_state
from .timers import Delay
from .waits import MAX_LISTED, MAX_NAME_LOOKUPS, Waits

#: The number of failed descendants that are checked before a retry of them all is offered.
MAX_CHECKED: Final = 200
#: The retry that passes over every marker that any retry can.
RESUME: Final = Retry(force=True, after_compensations=True)

#: The signals that a run writes to its own job's scope.
_OWN_SIGNALS: Final = (LOG_SIGNAL, STATE_SIGNAL, ENQUEUED_JOBS, DIVERGED)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSummary:
    """The number of a job's children in each display state, and their total cost."""

    counts: Mapping[str, int]
    spent_usd_micros: int

    @property
    def total(self) -> int:
        return sum(self.counts.values())

    @property
    def pending(self) -> int:
        return count_unfinished(self.counts)


@dataclass(kw_only=True)
class JobFacts:
    """A reader that loads each fact on first use, in a fixed number of queries, from the job's database.

    Attributes:
        job: A model instance with the annotations ``display_state``, ``step_errors``, ``has_steps``,
            ``is_erased``, ``is_continuation`` and ``has_continued``.
        with_payloads: Whether the prompts of approval requests may be read.
        shared_waits: The reader of several jobs that include this one, so that they share its queries.
    """

    job: Any
    now: datetime
    with_payloads: bool
    shared_waits: Waits | None = None

    @classmethod
    def of_row(cls, row: JobRow, *, has_steps: bool = True, with_payloads: bool) -> JobFacts:
        return cls(
            job=_to_model(row, has_steps=has_steps), now=conf.clock().now(), with_payloads=with_payloads
        )

    @cached_property
    def deadline(self) -> datetime | None:
        """The job's deadline. If ``meta`` may not be loaded, it comes from the annotation ``stored_deadline``."""
        if "meta" in self.job.get_deferred_fields():
            return get_deadline({DEADLINE_KEY: getattr(self.job, "stored_deadline", None)})
        return get_deadline(self.job.meta)

    @property
    def is_overdue(self) -> bool:
        return self.deadline is not None and self.deadline <= self.now

    @cached_property
    def approvals(self) -> frozenset[str]:
        """The IDs of the job's approval requests."""
        return frozenset(name.removeprefix(REQUEST) for name in self.record_names if name.startswith(REQUEST))

    @cached_property
    def needs_approval(self) -> bool:
        """Whether the job is waiting and has a request that is unanswered."""
        job = self.job
        is_waiting = job.state == "awaiting" and (job.ready_at is None or to_utc(job.ready_at) > self.now)
        if not (is_waiting and self.approvals):
            return False
        return unanswered_requests().using(job._state.db).filter(job_id=job.pk).exists()

    @property
    def step_error(self) -> dict[str, Any]:
        """The last error of the step that the job waits to retry, or else ``{}``."""
        errors = self.job.step_errors if self.job.display_state == "retrying" else None
        return errors[-1] if errors else {}

    @property
    def delay(self) -> Delay:
        return self._waits.delays[self.job.pk]

    def read_prompts(self, names: Iterable[str]) -> dict[str, str]:
        """Return the prompt of each name that is the ID of an approval request, if payloads may be read."""
        wanted = self.approvals.intersection(names)
        if not (wanted and self.with_payloads):
            return {}
        [prompts] = read_requests({self.job.pk: wanted}, self.job._state.db, with_prompts=True).values()
        return {name: prompt for name, prompt in prompts.items() if prompt}

    @property
    def awaited(self) -> Sequence[str]:
        """The names of the signals that the job's await columns stand for."""
        return self._waits.signals[self.job.pk]

    @property
    def awaited_requests(self) -> Mapping[str, str]:
        """The approval requests among the first of ``awaited``, each with its prompt or an empty string."""
        if self.shared_waits is None and not self.approvals:  # A job's page has read those anyway.
            return {}
        return self._waits.requests[self.job.pk]

    @cached_property
    def markers(self) -> frozenset[str]:
        """The names of the steps that prevent an ordinary retry."""
        return self.record_names.intersection(cleanup.NOT_RESUMABLE)

    @cached_property
    def handled(self) -> HandledError | None:
        """What the job's exception handler did, if only that prevents a retry."""
        return read_handled_error(self.job) if cleanup.UNDONE in self.markers else None

    @cached_property
    def history(self) -> Sequence[StepRow]:
        """All records with their values. Only a job that a plain retry cannot finish needs them."""
        return read_steps(self.job)

    @property
    def is_unstarted_fork(self) -> bool:
        """Whether the job is a fork that has yet to get past the wait for its original."""
        return WAITED not in self.record_names and any(name.startswith(FOLLOWS) for name in self.record_names)

    @property
    def is_stopped_by_gap(self) -> bool:
        """Whether the job has left a step history that a restore of the journal made incomplete."""
        is_frozen = is_mismatched(self.job) and not is_frozen_by_accident(self.job)
        return (is_frozen or has_error(self.job, *MISMATCHES)) and GAP in self.record_names

    @cached_property
    def descendant_with_gap(self) -> Job | None:
        """One of ``failed_descendants`` that has stopped for that reason."""
        jobs = {job.pk: job for job in self.failed_descendants if has_error(job, *MISMATCHES)}
        steps = Step.objects.using(self.job._state.db).filter(job_id__in=jobs, name=GAP).order_by("job_id")
        return jobs.get(steps.values_list("job_id", flat=True).first())

    @cached_property
    def awaited_job(self) -> Job | None:
        """The original, child or cleanup job that a fork waits for before it starts."""
        if self.job.state != "awaiting" or self.job.await_name != STOPPED:
            return None
        job: Job | None = self.jobs.filter(pk=self.job.await_scope.rpartition(":")[2]).only("state").first()
        return job

    @property
    def fork_id(self) -> int | None:
        """The ID of the job's latest fork, which may have been pruned."""
        ids = (int(name.removeprefix(FORKED)) for name in self.record_names if name.startswith(FORKED))
        return max(ids, default=None)

    @cached_property
    def fork(self) -> Job | None:
        return self.jobs.filter(pk=self.fork_id).only("state").first() if self.fork_id else None

    @cached_property
    def parent(self) -> JobFacts | None:
        return self.read_relative(self.job.parent_id)

    @cached_property
    def forked_descendant(self) -> JobFacts | None:
        """One of ``failed_descendants`` that has been forked."""
        steps = Step.objects.using(self.job._state.db).filter(name__startswith=FORKED)
        steps = steps.filter(job_id__in=[job.pk for job in self.failed_descendants]).order_by("job_id")
        return self.read_relative(steps.values_list("job_id", flat=True).first())

    def read_relative(self, job_id: int | None) -> JobFacts | None:
        """Return the facts of another job, with only the annotations that ``Recovery`` needs."""
        jobs = self.jobs.annotate(is_erased=Q(input=ERASED)).defer("input", "result")
        job = jobs.filter(pk=job_id).first() if job_id else None
        return JobFacts(job=job, now=self.now, with_payloads=False) if job else None

    @cached_property
    def holders(self) -> Mapping[str, int]:
        """The compensations whose work a fork or the original still relies on, each with that job's ID."""
        return find_holders(self.job.pk, self.history)

    @cached_property
    def compensations(self) -> Sequence[str]:
        """The names of the other compensations, newest first. They run, or ran, when the job is aborted."""
        if DECLARED not in self.record_names or self.job.is_erased:
            return []
        return [step.name for step in list_compensations(self.history) if step.name not in self.holders]

    @property
    def awaits_compensations(self) -> bool:
        """Whether the job has stopped, and its compensations are about to start or are running."""
        if self.job.state not in Retry.states or not self.compensations:
            return False
        if self.cleanup_jobs:
            return not all(job.is_finished for job in self.cleanup_jobs)
        return cleanup.COMPENSATING not in self.markers

    @cached_property
    def has_caught_failures(self) -> bool:
        return bool(self._steps.filter(starts_with((FAILED, CHILD_FAILURES))).exists())

    @cached_property
    def cleanup_jobs(self) -> Sequence[Job]:
        """The cleanup jobs that have started, or else those of the job's latest failure or cancellation."""
        if not self.job.is_finished:
            return []
        has_started = not self.markers.isdisjoint((cleanup.STARTED, cleanup.COMPENSATING))
        keys = cleanup.find_current_keys(self.job.pk, self.job.errors, self.history if has_started else ())
        return list(with_display_state(self.jobs.filter(unique_key__in=keys).only("state", "unique_key")))

    @cached_property
    def is_obsolete_cleanup(self) -> bool:
        """Whether it is the cleanup job of a job that has been retried since, so that it has nothing to do."""
        abort = cleanup.Cancellation.handled_by(self.job.kind, self.job.unique_key)
        if abort is None:
            return False
        original = self.read_relative(abort.job_id)
        return not (original and original.job.state in Retry.states and self.job in original.cleanup_jobs)

    def can_retry(self, action: Retry) -> bool:
        """Return whether the job's state and history allow a retry with these options."""
        return self.job.state in Retry.states and not self._find_refusal(action, self.job)

    @cached_property
    def can_resume(self) -> bool:
        """Whether the job's compensations have run and allow it to continue, whatever its exception handler did."""
        return cleanup.COMPENSATING in self.markers and not self._find_refusal(RESUME, None)

    def _find_refusal(self, action: Retry, job: Any) -> str | None:
        def get_state(key: str) -> str | None:
            return next((other.state for other in self.cleanup_jobs if other.unique_key == key), None)

        return resumption.find_refusal(
            action, self.job.pk, self.markers, read_steps=lambda: self.history, get_state=get_state, job=job
        )

    @cached_property
    def failed_descendants(self) -> Sequence[Any]:
        """The first of the jobs that a retry with children would include."""
        if Retry.states.isdisjoint(self.children.counts):
            return []
        return [job for jobs in list_generations(self.jobs, self.job.pk, limit=MAX_CHECKED) for job in jobs]

    @cached_property
    def is_unknown_kind(self) -> bool:
        """Whether the job's queue has workers, and none of them has its code."""
        with suppress(BelayError):  # Do not wait for the journal to have an owner.
            return _is_unknown(self.job, self.now)
        return False

    @cached_property
    def last_step(self) -> str | None:
        """The name of the last of the job's own steps that finished."""
        names = (
            self._steps.exclude(name__startswith="$").order_by("-seq", "-name").values_list("name", flat=True)
        )
        return next(iter(names[:1]), None)

    @cached_property
    def running_step(self) -> str | None:
        """The step that the job's worker last reported, unless it has finished since."""
        job = self.job
        if job.state != "running" or job.lease_until is None or to_utc(job.lease_until) <= self.now:
            return None
        with suppress(BelayError):  # Do not wait for the journal to have an owner.
            name = find_running_step(get_running_storage().list_nodes(), job.pk, job.leased_by)
            if name and not self._steps.filter(name__in=(name, FAILED + name)).exists():
                return name
        return None

    @cached_property
    def last_activity(self) -> datetime | None:
        """When the job last became due, started, or wrote a step, an event or a published value.

        The renewal of a lease does not count, because a worker also renews the lease of a job that hangs.
        """
        from_others = starts_with((ANSWER, SHARING))
        events = Event.objects.using(self.job._state.db).filter(job_id=self.job.pk)
        signals = Signal.objects.using(self.job._state.db).filter(scope=job_scope(self.job.pk))
        timestamps = [
            self.job.started_at,
            self.job.ready_at,
            *self._steps.exclude(from_others).order_by("-seq").values_list("inserted_at", flat=True)[:1],
            *events.order_by("-seq").values_list("inserted_at", flat=True)[:1],
            *signals.filter(name__in=_OWN_SIGNALS).values_list("inserted_at", flat=True),
        ]
        return max((to_utc(at) for at in timestamps if at), default=None)

    @cached_property
    def children(self) -> ChildSummary:
        children = self.jobs.children_of(self.job.pk).order_by()
        groups = children.values("state").annotate(count=Count("pk"), spent=Sum("spent_usd_micros"))
        return ChildSummary(
            counts=split_ready({group["state"]: group["count"] for group in groups}, children),
            spent_usd_micros=sum(group["spent"] or 0 for group in groups),
        )

    @property
    def missing_dependencies(self) -> Sequence[str]:
        """The names of a held job's dependencies that no longer exist. They keep it held indefinitely."""
        return [name for name, state in self._dependency_states.items() if state is None]

    def count_unfinished_dependencies(self) -> int:
        states = self._dependency_states.values()
        if len(self.job.wf_deps or ()) > MAX_NAME_LOOKUPS:
            states = self.unmet_dependencies.values()
        return sum(state in INCOMPLETE for state in states)

    @cached_property
    def unmet_dependencies(self) -> Mapping[int, str]:
        """The state of each of a held job's dependencies that has not succeeded, by ID."""
        if not self._dependency_states:
            return {}
        names = set(self.job.wf_deps)
        members = self.jobs.in_workflow(self.job.workflow_id).exclude(state="succeeded").order_by()
        if len(names) <= MAX_NAME_LOOKUPS:
            members = members.filter(wf_name__in=names)
        return {
            pk: state for pk, name, state in members.values_list("pk", "wf_name", "state") if name in names
        }

    @cached_property
    def pending_dependencies(self) -> Sequence[Job]:
        """The most urgent of ``unmet_dependencies``."""
        unmet = self.unmet_dependencies
        ids = nsmallest(MAX_LISTED, unmet, key=lambda pk: (get_urgency(unmet[pk]), pk))
        return read_most_urgent(self.jobs.filter(pk__in=ids), ("id", "kind", "state", "wf_name"), MAX_LISTED)

    @cached_property
    def turn_holder_id(self) -> int | None:
        """The ID of the job that a held job is waiting for, if it is serial or awaits its unique key."""
        job = self.job
        if job.state != "held" or job.workflow_id is not None or is_debounced(job.unique_key):
            return None
        with suppress(BelayError):  # Do not wait for the journal to have an owner.
            storage = get_running_storage()
            find = storage.find_predecessor if is_successor(job.unique_key) else storage.find_turn_holder
            holder_id = find(job.pk)
            return None if holder_id == job.pk else holder_id
        return None

    @cached_property
    def turn_holder(self) -> Job | None:
        holders = self.jobs.filter(pk=self.turn_holder_id).only("kind", "state")
        return holders.first() if self.turn_holder_id else None

    @cached_property
    def successor_id(self) -> int | None:
        """The ID of the job that is waiting for this one's unique key."""
        job = self.job
        if not job.unique_key or job.unique_mode != "incomplete" or is_debounced(job.unique_key):
            return None
        waiting = self.jobs.filter(unique_key=successor_key(job.unique_key), state="held")
        job_id: int | None = waiting.values_list("pk", flat=True).first()
        return job_id

    @cached_property
    def exhausted_ancestor(self) -> Job | None:
        """The earliest job that shares its budget with this one and has exceeded it."""
        ids = get_ancestors(self.job)
        with suppress(BelayError):  # Do not wait for the journal to have an owner.
            ids = list(resolve_ids(get_running_storage(), ids).values()) if ids else ids
        ancestors = self.jobs.filter(pk__in=ids).defer("input", "meta", "result", "errors")
        return next(filter(is_over_budget, ancestors.order_by("pk")), None)

    @cached_property
    def record_names(self) -> frozenset[str]:
        """The names of the records of approval requests, compensations, forks, a restore and the cleanup's progress."""
        wanted = starts_with(
            (REQUEST, DECLARED, SHARED, FOLLOWS, FORKED, WAITED, GAP, *cleanup.NOT_RESUMABLE)
        )
        return frozenset(self._steps.filter(wanted).values_list("name", flat=True))

    @property
    def jobs(self) -> Any:
        return Job.objects.using(self.job._state.db)

    @cached_property
    def _waits(self) -> Waits:
        return self.shared_waits or Waits([self.job], now=self.now, with_payloads=self.with_payloads)

    @property
    def _dependency_states(self) -> Mapping[str, str | None]:
        return self._waits.dependencies.get(self.job.pk, {})

    @property
    def _steps(self) -> Any:
        return Step.objects.using(self.job._state.db).filter(job_id=self.job.pk)


def _to_model(row: JobRow, *, has_steps: bool) -> Any:
    """Return a row as ``JobFacts`` needs it. The journal's index may have an older version of the row, or none."""
    jobs = stored_jobs()
    names = [column.attname for column in Job._meta.concrete_fields]
    values = [getattr(row, name) for name in names]
    job: Any = Job.from_db(
        jobs.db, names, [to_project_time(v) if isinstance(v, datetime) else v for v in values]
    )
    same_state = with_display_state(jobs.filter(pk=row.id, state=row.state))
    stored = same_state.values_list("display_state", step_errors()).first()
    job.display_state, job.step_errors = stored or (row.state, None)
    job.has_steps = has_steps
    job.is_erased = row.input == ERASED
    job.is_continuation = get_first_id(row) != row.id
    job.has_continued = has_continued(row)
    return job


def _is_unknown(job: Job, now: datetime) -> bool:
    workers = read_workers(get_running_storage(), now)
    serving = [worker for worker in workers if worker.status != "gone" and job.queue in worker.limits]
    if not serving or any(worker.may_know(job.kind) for worker in serving):
        return False
    return job.queue not in find_elixir_queues()  # Elixir nodes send no heartbeats.


def starts_with(prefixes: Sequence[str]) -> Q:
    """Return the condition for records whose name has one of the prefixes."""
    return reduce(or_, (Q(name__startswith=prefix) for prefix in prefixes))


def is_over_budget(job: Job | JobRow) -> bool:
    return RunStatus(**{column.name: getattr(job, column.name) for column in fields(RunStatus)}).over_budget


def get_running_storage() -> Storage:
    """Return the storage backend, without starting an owner for a journal that has none."""
    client = storage_for_client()
    return client.outbox.running_owner if client.outbox else client.storage
